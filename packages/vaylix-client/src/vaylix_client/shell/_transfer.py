"""`import` and `export`: their sources and targets, progress and summary."""

from __future__ import annotations

import os
import re
import sys
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, Final

import msgspec

from vaylix_client._base.named_files import open_named
from vaylix_client._base.os_errors import describe_os_error
from vaylix_client._base.secret_files import secret_in
from vaylix_client._transfer.entries import (
    ALL_TYPES,
    CONFLICT,
    KINDS,
    LEASED,
    ONLY_STRINGS,
    OVERSIZED,
)
from vaylix_client._transfer.exporter import export
from vaylix_client._transfer.files import open_file
from vaylix_client._transfer.importer import Importer
from vaylix_client._transfer.server import Server
from vaylix_client.errors import ClientError, ServerError, configuration_error, unusable_file
from vaylix_client.internal.reach import outdated_cause
from vaylix_client.shell._connection import ShellConnection
from vaylix_client.shell._exit_codes import DENIED
from vaylix_client.shell._own_commands import ExportRequest
from vaylix_client.shell._progress import progress_bar
from vaylix_client.shell._repeat import repeat_with
from vaylix_client.shell._signals import exit_on_termination
from vaylix_client.shell._streams import check_standard_streams, unwritable_output, whole_output
from vaylix_protocol import ErrorCode
from vaylix_protocol.internal import say
from vaylix_protocol.paths import path_refusal
from vaylix_protocol.reach import describe_reach

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from vaylix_client._transfer.entries import Omission, Source
    from vaylix_client._transfer.importer import Tally
    from vaylix_client.blocking import Client
    from vaylix_client.shell._flags import ShellSettings
    from vaylix_client.shell._own_commands import ImportRequest
    from vaylix_client.shell._screen import Screen


_PASSWORD_VARIABLE: Final = "VAYLIX_SOURCE_PASSWORD"  # noqa: S105 - its name
_FAILED_EXPORT: Final = b"the export has failed, so keys are missing\n"


def run_transfer(
    settings: ShellSettings,
    screen: Screen,
    ask: Callable[[str], str] | None,
    request: ExportRequest | ImportRequest,
) -> int:
    """Return the exit code. Raise `ClientError`."""
    writes = not (isinstance(request, ExportRequest) or request.is_dry)
    if settings.read_only and writes:
        screen.refuse(f"the context {settings.name} is read_only; nothing was sent")
        return DENIED
    nodes = tuple(
        replace(each, asks_highest_limits=True, asks_forwarding=writes)
        for each in settings.connections
    )
    settings = msgspec.structs.replace(settings, connections=nodes)
    with ShellConnection(settings, screen, ask).log_in_client() as client, exit_on_termination():
        if isinstance(request, ExportRequest):
            _export(client, request)
        else:
            _import(client, request, screen)
    return 0


def _export(client: Client, request: ExportRequest) -> None:
    server, expected, is_piped = Server(client), None, request.file == "-"
    # A data engine would scan its whole table for the count, and a user may lack the permission.
    if not (request.prefix or server.has_engine):
        with suppress(ServerError):
            expected = client.dbsize()
    try:
        with (
            _output(request.file) as out,
            progress_bar("Exporting", expected, is_hidden=out.isatty()) as advance,
        ):
            is_current = _is_current(server.first_health, request)
            total, began_ms = export(server, request.prefix, out, advance)
            # The node may have been cut off meanwhile.
            is_current = is_current and _is_current(server.health(), request)
    except OSError as error:
        if is_piped:
            raise unwritable_output(error) from error
        why = f"{request.file}: {describe_os_error(error)}"
        raise unusable_file(why, "name a file that can be written, on a disk with space") from error
    if is_piped and not total and re.search(rb"(?i)\.(jsonl?|ndjson|gz)\Z", request.prefix):
        # As after `export --prefix $UNSET keys.jsonl`.
        why = "no file was written, since its name was taken as the value of --prefix"
        raise configuration_error(f"{why}; put a prefix before the name")
    say(f"Exported {_keys(total)}. An export is no snapshot while others write.")
    say(describe_reach(began_ms if is_current else None))


@contextmanager
def _output(file: str) -> Iterator[BinaryIO]:
    """Yield the target of an export.

    A failure leaves no file, or an empty one after `>`. A pipe gets a line that its reader refuses.
    """
    with ExitStack() as stack:
        if file == "-":
            stack.enter_context(whole_output(sys.stdout))
            # With a buffer of its own: an unbuffered standard output may take only a part.
            out: BinaryIO = stack.enter_context(open(sys.stdout.fileno(), "wb", closefd=False))
        else:
            out = stack.enter_context(open_named(Path(file), "wb"))
        try:
            yield out
        except BaseException:
            with suppress(OSError):
                out.write(_FAILED_EXPORT)
            raise


def _is_current(health: dict[str, str], request: ExportRequest) -> bool:
    """Whether the node has all writes of its cluster. If not, raise unless that is allowed."""
    cause = outdated_cause(health)
    if cause and not request.allows_stale:
        error = ServerError(
            ErrorCode.CLIENT_IO_FAILED.code,
            "Incomplete Export",
            f"this node is not up to date with a leader ({cause}), so it may lack keys",
        )
        advice = repeat_with("--allow-stale-replica")
        error.hint = "export from the leader."
        error.add_note(f"  To take what this node has, {advice}")
        raise error
    return not cause


def _import(client: Client, request: ImportRequest, screen: Screen) -> None:
    kinds = request.kinds or frozenset(KINDS.values())
    with ExitStack() as stack:
        source = _open_source(request, kinds, stack)
        importer = Importer(
            Server(client),
            source,
            say,
            kinds=kinds,
            is_dry=request.is_dry,
            overwrites=request.on_conflict == "replace",
        )
        tally = importer.tally
        try:
            with progress_bar(
                "Comparing" if request.is_dry else "Importing", source.count
            ) as advance:
                importer.run(advance)
        except BaseException as error:
            verb = "Stopped after writing" + ("" if tally.is_exact else " at least")
            say(*_summary(verb, tally, source, request))
            if tally.has_refused_hash and isinstance(error, ClientError):
                options = [ONLY_STRINGS, *(each.option for each in _unaccepted(source, request))]
                error.add_note(f"  To import only the strings, {_accepting(options)}")
            raise
    summary = _summary("Imported", tally, source, request)
    if omissions := _unaccepted(source, request):
        say(*summary)
        raise _incomplete(omissions, source, tally)
    screen.write(*summary)


def _unaccepted(source: Source, request: ImportRequest) -> list[Omission]:
    """Return the omissions that no option of the request covers."""
    accepted = {
        CONFLICT.option: request.on_conflict == "skip",
        OVERSIZED.option: request.skips_oversized,
        LEASED.option: request.skips_ephemeral,
        ALL_TYPES: request.kinds is not None,
    }
    return [each for each in +source.omissions if not accepted.get(each.option)]


def _accepting(options: Iterable[tuple[str, ...]]) -> str:
    """Return the advice to repeat the import with these options."""
    # Of the two values of --types, the one with fewer types sorts first, and covers the other.
    by_name = {each[0]: each for each in sorted(options, reverse=True) if each}
    return repeat_with(*chain.from_iterable(by_name.values()))


def _incomplete(omissions: list[Omission], source: Source, tally: Tally) -> ServerError:
    count = sum(source.omissions[each] for each in omissions)
    why = f"{_keys(count)} of {source.name} could not be copied"
    code = ErrorCode.CHECK_FAILED if CONFLICT in omissions else ErrorCode.CLIENT_IO_FAILED
    error = ServerError(code.code, "Incomplete Import", why)
    error.hint = "remove the causes above, and repeat the import"
    if CONFLICT in omissions:
        error.hint = (
            f"the first conflict is {tally.first_conflict}; --on-conflict replace overwrites it"
        )
    if all(each.option for each in omissions):
        advice = _accepting(each.option for each in omissions)
        error.add_note(f"  To accept the import without them, {advice}")
    return error


def _open_source(request: ImportRequest, kinds: frozenset[int], stack: ExitStack) -> Source:
    if path_refusal(request.source, "import") is None:
        check_standard_streams(is_read=request.source == "-")
        with progress_bar("Checking", None) as advance:
            file = open_file(
                request.source, request.format_name, request.prefix, advance, repeat_with
            )
            return stack.enter_context(file)
    if not request.source.startswith(("redis://", "rediss://")):
        raise configuration_error("the source must be a file, -, or a redis:// or rediss:// URL")
    # Imported here, since redis-py is optional and slow to load.
    from vaylix_client._transfer.live_redis import open_redis  # noqa: PLC0415

    password = os.environ.get(_PASSWORD_VARIABLE) or None
    if request.password_file is not None:
        password = secret_in(Path(request.password_file))
    return stack.enter_context(
        open_redis(
            request.source, password, request.prefix, kinds, allows_stale=request.allows_stale
        )
    )


def _summary(verb: str, tally: Tally, source: Source, request: ImportRequest) -> list[str]:
    counts = {
        "already there with the same value": tally.unchanged,
        "replaced, since they exist with another value": tally.replaced,
        "left out, since they have expired": tally.expired,
        **{omission.why: count for omission, count in source.omissions.items()},
        **source.remarks,
    }
    if request.is_dry:
        verb = "Dry run: nothing was written. Would import"
    lines = [f"{verb} {_keys(tally.written)} from {source.name}."]
    lines += [f"  {what}: {number:,}" for what, number in counts.items() if number]
    return lines + [f"  note: {text}" for text in source.warnings]


def _keys(number: int) -> str:
    return "1 key" if number == 1 else f"{number:,} keys"
