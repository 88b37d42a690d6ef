"""`vaylix plugins`: what is installed, and what it adds to the server."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from vaylix_server.app.plugins import load_plugins
from vaylix_server.cli.tools._common import emit

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_server.settings import Configuration


@click.group()
def plugins() -> None:
    """Show the server's plugins.

    Server flags go first: `vaylix --disable-plugins NAME plugins list`.
    """


@plugins.command("list")
@click.pass_obj
def list_command(read: Callable[[], Configuration]) -> None:
    """List the plugins, their state, and the choices they provide."""
    settings = read().settings
    found = load_plugins(disabled=settings.disabled_plugins)
    for plugin in found.found:
        state = "in use" if plugin.problem is None else f"not in use: {plugin.problem}"
        emit(f"{plugin.name} ({plugin.distribution}): {state}")
    emit("")
    emit(f"--transport: {', '.join(found.transports)}")
    emit(f"--storage-backend: {', '.join(found.storage_backends)}")
    emit(f"--write-ack-mode: {', '.join(found.ack_modes)}")
    emit(f"--key-provider: {', '.join(found.key_sources)}")
    emit(f"--data-engine: {', '.join(found.data_engines) or 'none is installed'}")
    emit(f"--listen: {', '.join(found.wire_protocols) or 'none is installed'}")
    for name, setting in found.wire_settings.items():
        emit(f"--{name}: {', '.join(setting.choices)}")
