"""The `vaylix` command: flags and environment in, a running server out; or one of the tools.

Exit codes: 0 after a clean shutdown, 1 when the server cannot start or its log has failed, 2 for a
usage error. A failed start or an invalid setting is one line on standard error; an unknown flag
adds a pointer to `--help`. The exit codes of the tools are listed in `tools._common`.
"""

from __future__ import annotations

import os
import signal
import sys
from functools import partial
from typing import TYPE_CHECKING, NoReturn

import click

from vaylix_protocol.internal import say
from vaylix_server.cli.healthcheck import healthcheck
from vaylix_server.cli.options import (
    DESCRIPTION,
    EPILOG,
    EXIT_FAILURE,
    ServerGroup,
    server_options,
)
from vaylix_server.cli.protocol_flags import declared_choices
from vaylix_server.cli.tools import TOOLS, OutputError
from vaylix_server.errors import refusal
from vaylix_server.settings import read_configuration
from vaylix_server.system.signals import DEFERRED_SIGNALS

if TYPE_CHECKING:
    from collections.abc import Sequence


# Tools that read the configuration of the server, and so accept its flags.
_TOOLS_WITH_SERVER_FLAGS = ("config", "engine", "plugins")
# Scripts for 0.9 put these in front of a tool. They are validated, then ignored.
_LEGACY_WAL_FLAGS = frozenset(("wal_sync", "wal_segment_size_bytes", "wal_retain_segments"))


@click.pass_context
def _serve(
    ctx: click.Context,
    /,
    config: str | None = None,
    **given: str | bool | tuple[str, ...] | None,
) -> None:
    flags = {
        name: _text_of(value)
        for name, value in given.items()
        if value is not None and value is not False and value != ()
    }
    if ctx.invoked_subcommand is not None:
        if flags and ctx.invoked_subcommand not in _TOOLS_WITH_SERVER_FLAGS:
            if not _LEGACY_WAL_FLAGS.issuperset(flags):
                raise click.UsageError(
                    "server flags cannot be used with this command; its own flags go behind it"
                )
            read_configuration(flags, {})
        signal.pthread_sigmask(signal.SIG_UNBLOCK, DEFERRED_SIGNALS)
        ctx.obj = partial(read_configuration, flags, os.environ, declared=declared_choices)
        return
    read = partial(read_configuration, flags, dict(os.environ), config, declared=declared_choices)
    first = read()
    first.check()
    from vaylix_server.app.process import run_server  # noqa: PLC0415 - slow, and no tool needs it

    try:
        sys.exit(run_server(first.settings, notes=first.notes, source=read))
    except OSError as error:
        # Not even an event loop could be made.
        say(str(refusal(error)))
        sys.exit(EXIT_FAILURE)


def _text_of(value: str | bool | tuple[str, ...]) -> str:  # noqa: FBT001 - what click gives
    if isinstance(value, tuple):
        return ",".join(value)
    return "true" if value is True else str(value)


def root_command() -> click.Group:
    """Return the whole command: the server and the tools."""
    return ServerGroup(
        "vaylix",
        params=server_options(),
        callback=_serve,
        commands={str(tool.name): tool for tool in (*TOOLS, healthcheck)},
        invoke_without_command=True,
        subcommand_metavar="[COMMAND ...]",
        help=DESCRIPTION,
        epilog=EPILOG,
        # The server has its own `-h`; for the tools it is the same as `--help`.
        context_settings={"max_content_width": 100, "help_option_names": ["--help", "-h"]},
    )


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the command; `arguments` defaults to those of the process. Always raises SystemExit."""
    words = None if arguments is None else list(arguments)
    try:
        root_command().main(args=words, prog_name="vaylix")
    except OutputError as error:
        _exit_without_output(error)
    except OSError as error:
        if error.filename is None:
            # Click failed to write the help text.
            _exit_without_output(OutputError(error))
        say(str(refusal(error)))
        sys.exit(EXIT_FAILURE)


def _exit_without_output(error: OutputError) -> NoReturn:
    if not error.is_closed_pipe:
        say(str(error))
    sys.exit(error.exit_code)
