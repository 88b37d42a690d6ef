"""`import` and `export`: their sources and targets, progress and summary."""

from __future__ import annotations

import os
import sys
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Final

from vaylix_client._base.os_errors import describe_os_error
from vaylix_client._base.output_file import replacing
from vaylix_client._base.secret_files import secret_in
from vaylix_client._transfer.exporter import export
from vaylix_client._transfer.files import open_file
from vaylix_client._transfer.formats import DESCRIPTIONS
from vaylix_client._transfer.importer import Importer
from vaylix_client._transfer.server import Server
from vaylix_client.errors import ClientError, ServerError, configuration_error, unusable_file
from vaylix_client.internal.reach import outdated_cause, outdated_warning
from vaylix_client.shell._connection import ShellConnection
from vaylix_client.shell._exit_codes import DENIED
from vaylix_client.shell._own_commands import ExportRequest
from vaylix_client.shell._progress import progress_bar
from vaylix_client.shell._screen import complain
from vaylix_client.shell._signals import exit_on_termination
from vaylix_client.shell._streams import check_standard_streams, unwritable_output
from vaylix_protocol.reach import describe_reach

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_client._transfer.entries import Source
    from vaylix_client._transfer.importer import Tally
    from vaylix_client.blocking import Client
    from vaylix_client.shell._flags import ShellSettings
    from vaylix_client.shell._own_commands import ImportRequest
    from vaylix_client.shell._screen import Screen


_PASSWORD_VARIABLE: Final = "VAYLIX_SOURCE_PASSWORD"  # noqa: S105 - its name
_CONFLICT_OUTCOMES: Final = {"fail": "in conflict", "skip": "skipped", "replace": "replaced"}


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
    settings = replace(settings, connections=nodes)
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
            # With a buffer of its own: an unbuffered standard output may take only a part.
            open(sys.stdout.fileno(), "wb", closefd=False)
            if is_piped
            else replacing(Path(request.file)) as out,
            progress_bar("Exporting", expected, is_hidden=out.isatty()) as advance,
        ):
            total, began_ms = export(server, request.prefix, out, advance)
    except OSError as error:
        if is_piped:
            raise unwritable_output(error) from error
        why = f"{request.file}: {describe_os_error(error)}"
        raise unusable_file(why, "name a file that can be written, on a disk with space") from error
    if is_piped and not total and request.prefix.endswith(b".jsonl"):
        # As after `export --prefix $UNSET keys.jsonl`. No error, since such a prefix is valid.
        complain("No file was written: its name was taken as the value of --prefix.")
    complain(f"Exported {_keys(total)}. An export is no snapshot while others write.")
    cause = _outdated_cause(server)
    complain(describe_reach(None if cause else began_ms))
    if cause:
        complain(f"warning: {outdated_warning('export', cause)}")


def _outdated_cause(server: Server) -> str:
    """Consider both ends of an export: its node may have caught up meanwhile, or been cut off."""
    if server.first_health.get("role", "standalone") == "standalone":
        return ""
    try:
        return outdated_cause(server.first_health) or outdated_cause(server.health())
    except ClientError:
        return "no reply to HEALTH after the export"


def _import(client: Client, request: ImportRequest, screen: Screen) -> None:
    with ExitStack() as stack:
        source = _open_source(request, stack)
        if (name := source.guessed_format) is not None:
            complain(f"Reading {source.name} as {DESCRIPTIONS[name]} (guessed: --format {name}).")
        for text in source.cautions:
            complain(f"warning: {text}")
        importer = Importer(
            Server(client),
            source,
            request.on_conflict,
            complain,
            kinds=request.kinds,
            is_dry=request.is_dry,
            skips_oversized=request.skips_oversized,
        )
        try:
            with progress_bar(
                "Comparing" if request.is_dry else "Importing", source.count
            ) as advance:
                importer.run(advance)
        except BaseException:
            verb = "Stopped after writing" + ("" if importer.tally.is_exact else " at least")
            complain(_summary(verb, importer.tally, source, request))
            raise
    screen.write(_summary("Imported", importer.tally, source, request))


def _open_source(request: ImportRequest, stack: ExitStack) -> Source:
    if "://" not in request.source:
        check_standard_streams(is_read=request.source == "-")
        with progress_bar("Checking", None) as advance:
            file = open_file(request.source, request.format_name, request.prefix, advance)
            return stack.enter_context(file)
    if not request.source.startswith(("redis://", "rediss://")):
        raise configuration_error("the source must be a file, -, or a redis:// or rediss:// URL")
    # Imported here, since redis-py is optional and slow to load.
    from vaylix_client._transfer.live_redis import open_redis  # noqa: PLC0415

    password = os.environ.get(_PASSWORD_VARIABLE) or None
    if request.password_file is not None:
        password = secret_in(Path(request.password_file))
    url, prefix, kinds = request.source, request.prefix, request.kinds
    return stack.enter_context(
        open_redis(url, password, prefix, kinds, allows_stale=request.allows_stale)
    )


def _summary(verb: str, tally: Tally, source: Source, request: ImportRequest) -> str:
    conflict = _CONFLICT_OUTCOMES[request.on_conflict]
    oversized = "left out" if request.skips_oversized else "refused"
    counts = {
        "already there with the same value": tally.unchanged,
        "already there with another expiry (--on-conflict replace changes it)": tally.other_expiry,
        f"{conflict}, since they exist with another value": tally.conflicts,
        "left out, since they have expired": tally.expired,
        f"{oversized}, since they are too large": tally.oversized,
        **source.remarks,
    }
    if request.is_dry:
        verb = "Dry run: nothing was written. Would import"
    lines = [f"{verb} {_keys(tally.written)} from {source.name}."]
    lines += [f"  {what}: {number:,}" for what, number in counts.items() if number]
    return "\n".join(lines + [f"  note: {text}" for text in source.warnings])


def _keys(number: int) -> str:
    return "1 key" if number == 1 else f"{number:,} keys"
