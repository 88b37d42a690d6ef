"""The entry point: flags, sources of lines, exit codes."""

from __future__ import annotations

import os
import sys
from contextlib import contextmanager, suppress
from getpass import getpass
from typing import TYPE_CHECKING, Final

import click
import msgspec

from vaylix_client._base.os_errors import describe_os_error
from vaylix_client.errors import ClientError, unusable_file
from vaylix_client.flags import LocalPath, tls_flags
from vaylix_client.shell._connection import underlying_error
from vaylix_client.shell._exit_codes import REFUSED, exit_code_of
from vaylix_client.shell._fence import fence_of
from vaylix_client.shell._flags import Flags, ShellSettings, shell_settings
from vaylix_client.shell._input import GivenInput, PipedInput
from vaylix_client.shell._loop import run_shell
from vaylix_client.shell._operands import piped_dump, read_value, with_empty_value
from vaylix_client.shell._own_commands import (
    EXPLANATIONS,
    ExportRequest,
    ImportRequest,
    LockRequest,
    asks_for_help,
    complete_words,
    completion_script,
    parse_lock,
    parse_transfer,
)
from vaylix_client.shell._screen import Screen, as_reply
from vaylix_client.shell._streams import (
    StreamError,
    check_standard_streams,
    drop_output,
)
from vaylix_client.shell._words import ClientCommand, checked_words, quoted
from vaylix_client.url import DEFAULT_HOST, DEFAULT_PORT
from vaylix_protocol import RevisionGuard
from vaylix_protocol.grammar import OutputMode, escape_controls
from vaylix_protocol.internal import notes_of, say

if TYPE_CHECKING:
    from collections.abc import Iterator

    from vaylix_client.contexts import Contexts
    from vaylix_client.shell._input import LineInput


# The exit code that shells report for a process ended by SIGINT.
_INTERRUPTED = 130
_EPILOG = """\b
Examples:
  vaylix-client                          a prompt
  vaylix-client get visits               one command
  vaylix-client --file seed.txt          a script, up to the first refused line
  vaylix-client backup > dump.json       and back: vaylix-client restore < dump.json
  vaylix-client export keys.jsonl        and back: vaylix-client import keys.jsonl
  vaylix-client import redis://host      also etcd, Consul, .env; see: vaylix-client help import
  vaylix-client --value-file a.png set logo    and back: vaylix-client --output raw get logo
  vaylix-client read config/db           value, revision and time to live
  vaylix-client add visits 5 ex 60       add to a number
  vaylix-client watch --prefix config/   the state after each change; follow shows each change
  vaylix-client lock daily -- ./job.sh   a command under a lock; see: vaylix-client help lock
  vaylix-client --fenced set report ok   in that command: write only while the lock is held
  eval "$(vaylix-client completion bash)"      in ~/.bashrc: Tab completion; also zsh and fish

\b
Flags go before the command. All words after -- are data: vaylix-client -- get "$key"

\b
Exit codes of a single command, -c, --file and --fail: 1 refused, 2 usage, 3 server not reached,
4 denied, 5 not found, 9 outcome unknown. Of lock also: the command's, 75 not acquired, 76 lost.
With --fenced also 76. Else 0, also when commands were refused; 1 without a connection, and
4 if a Unix socket refuses the login with which the shell connects.

\b
Environment: VAYLIX_URL, VAYLIX_USER, VAYLIX_PASSWORD, VAYLIX_PASSWORD_FILE, VAYLIX_TOKEN_FILE.
Named servers: ~/.config/vaylix/config.toml."""
_PATH: Final = LocalPath()


class _Work(msgspec.Struct, frozen=True, kw_only=True):
    """The source of the lines, and the treatment of refusals."""

    words: tuple[str, ...]
    commands: tuple[str, ...]
    file: str | None
    value_file: str | None
    is_quiet: bool
    is_strict: bool
    lock: LockRequest | None
    transfer: ExportRequest | ImportRequest | None
    fence: RevisionGuard | None


@click.command(
    name="vaylix-client",
    cls=ClientCommand,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
    epilog=_EPILOG,
)
@click.argument("words", metavar="[COMMAND]...", nargs=-1, shell_complete=complete_words)
@click.option(
    "--url",
    metavar="URL",
    help="host:port, or vaylix://[user[:password]@]host[:port][?key=value&...]",
)
@click.option("--context", metavar="NAME", help="A named server of the configuration file.")
@click.option(
    "--data-dir", type=_PATH, metavar="PATH", help="The server of this directory, on this machine."
)
@click.option("--host", help=f"Ignored with --url.  [default: {DEFAULT_HOST}]")
@click.option(
    "--port",
    type=click.IntRange(0, 65_535),
    help=f"Ignored with --url.  [default: {DEFAULT_PORT}]",
)
@tls_flags
@click.option("--user", help="Log in as this user.  [default: vaylix]")
@click.option("--password", help="The password; visible to every user of the machine.")
@click.option(
    "--password-file", type=_PATH, metavar="PATH", help="A file whose first line is the password."
)
@click.option(
    "--token-file", type=_PATH, metavar="PATH", help="Log in with the token in this file."
)
@click.option("--disable-auth", is_flag=True, help="Send no AUTH on connect.")
@click.option("--disable-compression", is_flag=True, help="Ask the server for no compression.")
@click.option(
    "--disable-recovery",
    is_flag=True,
    help="Report a command that loses its node in a cluster, instead of recovering its outcome.",
)
@click.option(
    "--output",
    type=click.Choice([mode.value for mode in OutputMode]),
    help="plain, table, json: how entries are shown. jsonl: a line of JSON for every reply. "
    "raw: values byte for byte. quoted: the result of `keys` as operands for a script.  "
    "[default: table on a terminal, else plain]",
)
@click.option(
    "-c", "commands", metavar="COMMAND", multiple=True, help="Run this command; can be repeated."
)
@click.option(
    "--file", type=_PATH, metavar="PATH", help="Run the lines of a file, up to the first refusal."
)
@click.option(
    "--value-file", type=_PATH, metavar="PATH", help="The value of `set KEY`; - is standard input."
)
@click.option("-q", "--quiet", "is_quiet", is_flag=True, help="Print results and nothing else.")
@click.option("--fail", "is_strict", is_flag=True, help="Stop a pipe at the first refused line.")
@click.option(
    "--fenced",
    "is_fenced",
    is_flag=True,
    help="Write only while the lock in VAYLIX_LOCK_NAME has the token in VAYLIX_LOCK_TOKEN. "
    "Implies --fail.",
)
@click.version_option(package_name="vaylix-client", message="%(prog)s %(version)s")
def main(
    *,
    words: tuple[str, ...],
    commands: tuple[str, ...],
    file: str | None,
    value_file: str | None,
    ssl: str,
    is_quiet: bool,
    is_strict: bool,
    is_fenced: bool,
    **flags: str | int | bool | None,
) -> None:
    """Talk to a Vaylix server: at a prompt, with one command, or with lines of a file or pipe."""
    if ssl not in {"true", "false"}:
        raise click.UsageError("--ssl takes true, false or no value")
    if sum(map(bool, (words, commands, file))) > 1:
        raise click.UsageError("a command, -c and --file exclude each other")
    if asks_for_help(words):
        words = ("help", words[0])
    name = words[0].lower() if words else ""
    if name == "completion":
        click.echo(completion_script(words[1:]))  # noqa: TID251 - our own text
        return
    if words and name not in EXPLANATIONS:
        words = checked_words(words, has_value=value_file is None)
    is_given = bool(words or commands)
    lock = parse_lock(words[1:]) if name == "lock" else None
    if is_fenced and lock is not None:
        raise click.UsageError("--fenced belongs to the writes of the job, not to lock")
    transfer = parse_transfer(words)
    if is_fenced and transfer is not None:
        raise click.UsageError("--fenced does not go with import or export")
    work = _Work(
        words=words if value_file is None else with_empty_value(words),
        commands=commands,
        file=file,
        value_file=value_file,
        is_quiet=is_quiet or is_given or file is not None,
        is_strict=is_strict or is_given or is_fenced or file is not None,
        lock=lock,
        transfer=transfer,
        fence=fence_of(os.environ) if is_fenced else None,
    )
    sys.exit(_run(Flags(ssl=ssl == "true", **flags), work))  # type: ignore[arg-type] # by click


def _run(flags: Flags, work: _Work) -> int:
    screen = None
    try:
        has_lines = work.words or work.commands or work.file is not None
        check_standard_streams(is_read=not has_lines or work.value_file == "-")
        settings = shell_settings(flags, os.environ, _read_contexts)
        screen = Screen(
            sys.stdout,
            output=settings.output,
            is_quiet=work.is_quiet,
            is_strict=work.is_strict,
        )
        ask = _ask if is_terminal() else None
        if work.lock is not None:
            # Imported here, since no other command starts processes.
            from vaylix_client.shell._lock import run_locked  # noqa: PLC0415

            return run_locked(settings, screen, ask, work.lock)
        if work.transfer is not None:
            # Imported here, so that other commands start without its modules.
            from vaylix_client.shell._transfer import run_transfer  # noqa: PLC0415

            return run_transfer(settings, screen, ask, work.transfer)
        value = None if work.value_file is None else read_value(work.value_file)
        if (dump := piped_dump(work.words)) is not None:
            # A placeholder, which is no valid dump.
            work = msgspec.structs.replace(work, words=(*work.words, "{}"))
        with _lines(work, settings) as lines:
            return run_shell(settings, lines, screen, ask, value=value, fence=work.fence, dump=dump)
    except ClientError as error:
        if screen is not None:
            with suppress(StreamError):
                screen.record(as_reply(underlying_error(error)))
        return _report(error, work)
    except KeyboardInterrupt:
        say("vaylix-client: interrupted")
        return _INTERRUPTED


def _read_contexts() -> Contexts:
    from vaylix_client.contexts import read_contexts  # noqa: PLC0415 - slow to load

    return read_contexts()


@contextmanager
def _lines(work: _Work, settings: ShellSettings) -> Iterator[LineInput]:
    if work.words:
        words = work.words
        # A single argument with spaces can only be meant as a line.
        yield GivenInput([words[0] if len(words) == 1 else quoted(words)])
    elif work.commands:
        yield GivenInput(line for text in work.commands for line in text.split("\n"))
    elif work.file is not None:
        try:
            file = open(work.file, "rb")  # noqa: PTH123, SIM115 - closed below
        except OSError as error:
            raise unusable_file(f"the file {work.file}: {describe_os_error(error)}") from error
        with file:
            yield PipedInput(file, connects_late=True)
    elif is_terminal():
        # Imported here, since only the prompt needs a line editor.
        from vaylix_client.shell._editor import Editor  # noqa: PLC0415

        yield Editor(name=settings.name or "vaylix", is_critical=settings.critical)
    else:
        yield PipedInput(sys.stdin.buffer)


def is_terminal() -> bool:
    """Whether the standard input is a terminal, so that a person can answer."""
    return sys.stdin is not None and sys.stdin.isatty()


def _ask(user: str) -> str:
    try:
        return getpass(f"Password of {escape_controls(user)}: ")
    except EOFError:
        return ""


def _report(error: ClientError, work: _Work) -> int:
    """Write one line to standard error, and return the exit code."""
    drop_output(sys.stdout)
    if isinstance(error, StreamError):
        if not error.is_quiet:
            say(str(error))
        return error.exit_code
    if work.is_strict:
        say(str(underlying_error(error)), *notes_of(error))
        return exit_code_of(underlying_error(error))
    say(str(error), *notes_of(error))
    return REFUSED
