"""The command line with which a tool that has failed can be repeated, for its remedy."""

from __future__ import annotations

import click
from click.core import ParameterSource

from vaylix_protocol.internal import shell_word
from vaylix_server.cli.tools._config_file import config_path


def line_with(**changes: str | bool | None) -> str:
    """Return the running command as it was typed, but with some options changed.

    The keywords are the names of the command's parameters. None removes an option, and False gives
    the negative form of a flag such as `--strict/--no-strict`.
    """
    context = click.get_current_context()
    words, operands = ["vaylix", *_subcommands(context)], []
    if (config := config_path(context)) is not None:
        words += "--config", config
    for param in context.command.params:
        name = str(param.name)
        is_typed = context.get_parameter_source(name) is ParameterSource.COMMANDLINE
        value = changes.get(name, context.params.get(name) if is_typed else None)
        if value is None:
            continue
        if isinstance(param, click.Argument):
            operands.append(str(value))
        elif isinstance(value, bool):
            words += param.opts[:1] if value else param.secondary_opts[:1]
        else:
            words += param.opts[0], str(value)
    return " ".join(map(shell_word, [*words, "--", *operands] if operands else words))


def _subcommands(context: click.Context) -> list[str]:
    if context.parent is None:
        return []
    return [*_subcommands(context.parent), str(context.info_name)]
