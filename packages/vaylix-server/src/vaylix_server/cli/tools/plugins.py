"""`vaylix plugins`: what is installed, and what it adds to the server."""

from __future__ import annotations

import click

from vaylix_server.app.plugins import load_plugins
from vaylix_server.cli.tools._common import emit
from vaylix_server.cli.tools._config_file import config_flag, server_configuration
from vaylix_server.settings import Choice


@click.group()
def plugins() -> None:
    """Show the server's plugins.

    Server flags go first: `vaylix --disable-plugins NAME plugins list`.
    """


@plugins.command("list")
@config_flag
def list_command() -> None:
    """List the plugins, their state, and the choices they provide."""
    settings = server_configuration().settings
    found = load_plugins(disabled=settings.disabled_plugins)
    for plugin in found.found:
        state = "in use" if plugin.problem is None else f"not in use: {plugin.problem}"
        emit(f"{plugin.name} ({plugin.distribution}): {state}")
    emit("")
    emit(f"--transport: {', '.join(found.transports)}")
    emit(f"--storage-backend: {', '.join(found.storage_backends)}")
    emit(f"--write-ack-mode: {', '.join(found.ack_modes)}")
    emit(f"--key-provider: {', '.join(found.key_sources)}")
    emit(f"--backup-url: {', '.join(found.backup_schemes)}")
    emit(f"--audit-sink: {', '.join(found.audit_schemes)}")
    emit(f"--authenticator: {', '.join(found.authenticators) or 'none is installed'}")
    emit(f"--data-engine: {', '.join(found.data_engines) or 'none is installed'}")
    emit(f"--listen: {', '.join(found.wire_protocols) or 'none is installed'}")
    for name, setting in found.protocol_options.items():
        if isinstance(setting.kind, Choice):
            emit(f"--{name}: {', '.join(setting.kind.words)}")
