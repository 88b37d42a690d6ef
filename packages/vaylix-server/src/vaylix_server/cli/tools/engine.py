"""`vaylix engine`: schema changes of a data engine that take too long for a server's start."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, cast

import click

from vaylix_protocol import ErrorCode
from vaylix_server.app.plugins import load_plugins
from vaylix_server.cli.tools._common import emit
from vaylix_server.cli.tools._config_file import config_flag, server_configuration
from vaylix_server.errors import ServerError, SettingsError
from vaylix_server.interfaces import EngineUnavailableError
from vaylix_server.write.engine.lifecycle import open_store
from vaylix_server.write.engine.path import declares

if TYPE_CHECKING:
    from vaylix_server.interfaces import DataEngine, UpgradableStore
    from vaylix_server.settings import Settings


@click.group()
def engine() -> None:
    """Upgrade the tables of a data engine."""


@engine.command()
@config_flag
def upgrade() -> None:
    """Add what new features need to existing tables, while the servers keep running.

    Server flags go first: `vaylix --data-engine NAME --data-engine-url-file PATH engine upgrade`.
    """
    settings = server_configuration().settings
    if settings.data_engine is None:
        raise SettingsError(
            "no data engine is set; pass the server's --config, or put --data-engine and "
            "--data-engine-url-file in front of `engine upgrade`"
        )
    record = load_plugins(disabled=settings.disabled_plugins).data_engine(settings.data_engine)
    try:
        asyncio.run(_upgrade(record, settings))
    except EngineUnavailableError as error:
        why = (
            f"data engine {record.name}: {error}; "
            "run the command again, once at a time, as a role that owns the tables"
        )
        raise ServerError(ErrorCode.ENGINE_UNAVAILABLE.describe(why)) from error


async def _upgrade(record: DataEngine, settings: Settings) -> None:
    store = open_store(record, settings)
    try:
        if declares(store, "upgrades_schema"):
            await cast("UpgradableStore", store).upgrade(lambda name: emit(f"adding {name}"))
            emit("the tables are up to date")
        else:
            emit(f"the plugin of --data-engine {record.name} has no upgrades")
    finally:
        await store.close()
