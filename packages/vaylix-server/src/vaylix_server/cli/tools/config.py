"""`vaylix config`: the settings that a server would start with."""

from __future__ import annotations

import dataclasses
import json

import click

from vaylix_protocol import without_credentials
from vaylix_server.cli.options import exit_with
from vaylix_server.cli.tools._common import emit
from vaylix_server.cli.tools._config_file import config_flag, server_configuration
from vaylix_server.settings import flag_of
from vaylix_server.settings.refusals import Refusals


@click.group()
def config() -> None:
    """Show the server's effective settings.

    Server flags go first: `vaylix --port 9000 config show`.
    """


@config.command()
@config_flag
def show() -> None:
    """Print each setting and its source.

    Defaults are commented out and secrets omitted. The output is a valid file for --config.
    Names each setting that a start would refuse; ports and writing to paths are not tried.
    """
    from vaylix_server.app.process import check_settings  # noqa: PLC0415 - slow for other tools

    refusals = Refusals(collects=True)
    with refusals:
        configuration = server_configuration(refusals=refusals)
        configuration.check(refusals)
        warnings = check_settings(configuration.settings, refusals)
    if refusals.errors:
        exit_with(*refusals.errors.values())
    for note in configuration.notes:
        emit(without_credentials(f"# {note}"))
    for setting in dataclasses.fields(configuration.settings):
        value = getattr(configuration.settings, setting.name)
        name, source = flag_of(setting.name)[2:], configuration.sources.get(setting.name)
        text = json.dumps(value if isinstance(value, int) else str(value), ensure_ascii=False)
        if value is None:
            emit(f"# {name} is unset")
        elif source is None:
            emit(f"# {name} = {text}")
        elif not setting.repr or without_credentials(text) != text:
            emit(f"# {name} comes from {source}")
        else:
            emit(f"{name} = {text}  # {source}")
    # Last, so that a terminal still shows them.
    for warning in warnings:
        emit(without_credentials(f"# warning: {warning}"))
