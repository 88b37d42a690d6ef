"""The server's flags, generated from its settings, with one `--help` section per settings class."""

from __future__ import annotations

import dataclasses
import sys
from typing import TYPE_CHECKING, Any

import click
from click.shell_completion import CompletionItem

from vaylix_server.errors import ServerError, SettingsError
from vaylix_server.plain_requests import take_plain
from vaylix_server.settings import (
    Choice,
    Number,
    PathText,
    Settings,
    Switch,
    flag_of,
    variable_of,
)
from vaylix_server.status.info import SERVER_VERSION

if TYPE_CHECKING:
    from collections.abc import Callable

__all__ = ["EXIT_FAILURE", "ServerCommand", "server_options"]

EXIT_FAILURE = 1
EXIT_USAGE = 2
# What may follow `--ssl`, the one flag whose value can be left out.
_WORDS = (["true"], ["false"])


class ServerCommand(click.Group):
    """Flags of the server, or the name of a tool.

    Refuses a flag that is given twice, since the second would silently win.
    """

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Reject repeated flags, then parse."""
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
                if args[position] == "--ssl" and args[position + 1 : position + 2] not in _WORDS:
                    args[position], equals = "--ssl=true", "="
                position += not option.is_flag and not equals
            position += 1
        return super().parse_args(ctx, args)

    def invoke(self, ctx: click.Context) -> object:
        """Run the server or a tool; exit with a message on a `ServerError`."""
        try:
            return super().invoke(ctx)
        except SettingsError as error:
            click.echo(f"Error: {error}", err=True)
            sys.exit(EXIT_USAGE)
        except ServerError as error:
            click.echo(str(error), err=True)
            sys.exit(EXIT_FAILURE)

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the options by section, then the tools."""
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
        self.format_commands(ctx, formatter)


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
    """Return an option for each setting, plus `--config` and `--version`."""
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
        metavar=None if is_flag else _metavar(kind),
        shell_complete=_complete(kind.words) if isinstance(kind, Choice) else None,
        help=f"{setting.metadata['help']}{default} ({variable_of(setting.name)})",
    )


def _metavar(kind: object) -> str:
    if isinstance(kind, Choice):
        return f"[{'|'.join(kind.words)}]"
    if isinstance(kind, Switch):
        return "[true|false]"
    if isinstance(kind, Number):
        return "NUMBER"
    return "PATH" if isinstance(kind, PathText) else "TEXT"


def _complete(
    words: tuple[str, ...],
) -> Callable[[click.Context, click.Parameter, str], list[CompletionItem]]:
    return lambda _ctx, _param, prefix: [
        CompletionItem(word) for word in words if word.startswith(prefix)
    ]


def _show_version(ctx: click.Context, _param: click.Parameter, is_given: bool) -> None:  # noqa: FBT001
    if is_given and not ctx.resilient_parsing:
        native = "off" if take_plain is None else "on"
        click.echo(f"vaylix {SERVER_VERSION} (native module: {native})")
        ctx.exit()
