"""The server's flags, generated from its settings, with one `--help` section per settings class."""

from __future__ import annotations

import dataclasses
import os
import sys
from itertools import pairwise
from typing import TYPE_CHECKING, Any, NoReturn

import click
from click.shell_completion import CompletionItem

from vaylix_protocol.internal import EscapingCommand, say
from vaylix_server.cli.protocol_flags import plugin_problems, protocol_options
from vaylix_server.errors import ServerError, SettingsError
from vaylix_server.settings import (
    Choice,
    Number,
    PathText,
    Settings,
    Switch,
    flag_of,
    variable_of,
)
from vaylix_server.settings.kinds import switch_value
from vaylix_server.settings.units import unit_of
from vaylix_server.status.info import SERVER_VERSION
from vaylix_server.status.native import IS_NATIVE, explain_slowness

if TYPE_CHECKING:
    from collections.abc import Callable


EXIT_FAILURE = 1
EXIT_USAGE = 2
# `\b` keeps click from wrapping the lines of a paragraph.
DESCRIPTION = """Run a Vaylix server: a durable, encrypted key/value store that speaks VTP2.
With a COMMAND, run one of the administration tools instead.

\b
Example:
  vaylix --data-dir data                         # listens on 127.0.0.1:9173
  vaylix-client --data-dir data set greeting hi  # in another terminal
"""
# What `-h` lists, each in one line of an 80-column terminal.
_COMMON_FLAGS = {
    "--data-dir PATH": "Directory for all data (default: default.vaylix).",
    "--bind HOST": "Addresses to listen on (default: 127.0.0.1).",
    "--port NUMBER": "Port to listen on (default: 9173).",
    "--listen NAME=HOST:PORT": "Also serve Redis (resp=...) or HTTP (consul=...).",
    "--password-file PATH": "File with the administrator's password.",
    "--ssl": "Serve TLS; needs --tls-cert and --tls-key.",
    "--backup-url URL": "Back up continuously; needs --backup-key-file.",
    "--backup-dir PATH": "Directory that BACKUP TO writes to.",
    "--max-memory-bytes SIZE": "Refuse new data at this much memory, such as 8Gi.",
    "--http-bind HOST:PORT": "Serve /metrics and the probes.",
    "--cluster-peers LIST": "ID@HOST:PORT of each node; needs --node-id.",
    "--config PATH": "TOML file with settings.",
    "--version": "Show the version.",
    "--help": "Show all flags, their defaults and variables.",
}
EPILOG = (
    "Each flag is also a variable (VAYLIX_DATA_DIR) and a line of the --config file. Sizes and "
    "times may have a unit: 64MB, 8Gi, 30s. `vaylix COMMAND --help` describes a tool."
)


def _disabled_plugins(args: list[str]) -> str:
    words = [part for arg in args for part in arg.split("=", 1)]
    disabled = [value for flag, value in pairwise(words) if flag == "--disable-plugins"]
    return ",".join(disabled) or os.environ.get("VAYLIX_DISABLE_PLUGINS", "")


class ServerGroup(EscapingCommand, click.Group):
    """Flags of the server, or the name of a tool.

    Refuses a flag that is given twice, since the second would silently win.
    """

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Reject repeated flags, then parse."""
        self._add_protocol_options(args)
        options = {
            name: param
            for param in self.params
            if isinstance(param, click.Option)
            for name in param.opts
        }
        seen: set[str] = set()
        position = 0
        while position < len(args) and args[position].startswith("-") and args[position] != "--":
            name, equals, _ = args[position].partition("=")
            option = options.get(name)
            if option is not None:
                if name in seen and not option.multiple and not ctx.resilient_parsing:
                    raise click.UsageError(f"{name} was given more than once", ctx)
                seen.add(name)
                # The one flag whose value can be left out.
                following = "".join(args[position + 1 : position + 2])
                if args[position] == "--ssl" and switch_value(following) is None:
                    args[position], equals = "--ssl=true", "="
                position += not option.is_flag and not equals
            position += 1
        disabled = _disabled_plugins(args)
        try:
            return super().parse_args(ctx, args)
        except click.NoSuchOption as error:
            if problems := plugin_problems(disabled):
                refusal = click.UsageError(error.format_message(), ctx)
                refusal.__notes__ = list(problems)
                raise refusal from None
            raise

    def _add_protocol_options(self, args: list[str]) -> None:
        """Add the flags of plugins if one may be needed: for `--help`, or for an unknown flag."""
        known = {name for param in self.params for name in param.opts}
        words = [part for arg in args for part in arg.split("=", 1)]
        if args[:1] and args[0] in self.commands:
            return
        if all(word in known for word in words if word.startswith("--")):
            return
        text = _disabled_plugins(args)
        self.params += [each for each in protocol_options(text) if each.opts[0] not in known]

    def invoke(self, ctx: click.Context) -> object:
        """Run the server or a tool; exit with a message on a `ServerError`."""
        try:
            return super().invoke(ctx)
        except ServerError as error:
            exit_with(error)

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the tools, then the options by section."""
        self.format_commands(ctx, formatter)
        sections: dict[str, list[tuple[str, str]]] = {}
        for param in self.get_params(ctx):
            record = param.get_help_record(ctx)
            if record is not None:
                sections.setdefault(_SECTIONS.get(param.name or "", "Other options"), []).append(
                    record
                )
        for title, records in sections.items():
            with formatter.section(title):
                formatter.write_dl(records)


def exit_with(*errors: ServerError) -> NoReturn:
    """Write one line for each error, and exit with the code of the first."""
    say(*(f"Error: {each}" if isinstance(each, SettingsError) else str(each) for each in errors))
    sys.exit(EXIT_USAGE if isinstance(errors[0], SettingsError) else EXIT_FAILURE)


def _show_summary(ctx: click.Context, _param: click.Parameter, is_given: bool) -> None:  # noqa: FBT001
    if not is_given or ctx.resilient_parsing:
        return
    command, formatter = ctx.command, ctx.make_formatter()
    assert isinstance(command, ServerGroup)
    command.format_usage(ctx, formatter)
    command.format_help_text(ctx, formatter)
    command.format_commands(ctx, formatter)
    with formatter.section("Common flags"):
        formatter.write_dl(list(_COMMON_FLAGS.items()))
    command.format_epilog(ctx, formatter)
    click.echo(formatter.getvalue().rstrip("\n"))  # noqa: TID251 - our own text
    ctx.exit()


def _sections() -> dict[str, str]:
    """Return each setting's section title: the first sentence of its class's docstring."""
    return {
        name: (base.__doc__ or "").partition("\n")[0].partition(". ")[0].rstrip(".")
        for base in Settings.__mro__
        if dataclasses.is_dataclass(base)
        for name in vars(base).get("__annotations__", ())
    }


_SECTIONS = _sections()


def server_options() -> list[click.Parameter]:
    """Return an option for each setting, plus `--config`, `--version` and `-h`."""
    return [
        *(_option(setting) for setting in dataclasses.fields(Settings)),
        click.Option(
            ["--config"],
            type=click.Path(),
            metavar="PATH",
            help="TOML file with settings, each named like its flag: `max-connections = 100`. "
            "Flags and environment variables override it. (VAYLIX_CONFIG)",
        ),
        click.Option(
            ["--version"],
            is_flag=True,
            is_eager=True,
            expose_value=False,
            callback=_show_version,
            help="Show the version and exit.",
        ),
        click.Option(
            ["-h"],
            is_flag=True,
            is_eager=True,
            expose_value=False,
            callback=_show_summary,
            help="Show the tools and the common flags only.",
        ),
    ]


def _option(setting: dataclasses.Field[Any]) -> click.Option:
    kind = setting.metadata["kind"]
    default = "" if setting.default in (None, "", False) else f" [default: {setting.default}]"
    is_flag = isinstance(kind, Switch) and not kind.takes_value
    return click.Option(
        [flag_of(setting.name), setting.name],
        is_flag=is_flag,
        multiple=setting.metadata.get("repeatable", False),
        default=None,
        # The setting's kind validates the value, so flag and variable share one error message.
        type=click.Path() if isinstance(kind, PathText) else None,
        metavar=None if is_flag else _metavar(kind, setting.name),
        shell_complete=_complete(kind.words) if isinstance(kind, Choice) else None,
        help=f"{setting.metadata['help']}{default} ({variable_of(setting.name)})",
    )


def _metavar(kind: object, name: str) -> str:
    if isinstance(kind, Choice):
        return f"[{'|'.join(kind.words)}]"
    if isinstance(kind, Switch):
        return "[true|false]"
    if isinstance(kind, Number):
        unit = unit_of(name)
        return "NUMBER" if unit is None else "SIZE" if unit.name == "bytes" else "TIME"
    return "PATH" if isinstance(kind, PathText) else "TEXT"


def _complete(
    words: tuple[str, ...],
) -> Callable[[click.Context, click.Parameter, str], list[CompletionItem]]:
    return lambda _ctx, _param, prefix: [
        CompletionItem(word) for word in words if word.startswith(prefix)
    ]


def _show_version(ctx: click.Context, _param: click.Parameter, is_given: bool) -> None:  # noqa: FBT001
    if is_given and not ctx.resilient_parsing:
        native = "on" if IS_NATIVE else "off"
        click.echo(f"vaylix {SERVER_VERSION} (native module: {native})")  # noqa: TID251
        if not IS_NATIVE:
            # Scripts read the standard output.
            say(explain_slowness())
        ctx.exit()
