"""`vaylix engine`: long schema changes of a data engine, and the way back for shared users."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, cast

import click

from vaylix_node.internal.system.clock import TimeKeeper
from vaylix_node.internal.system.system_time import boot_ms, wall_ms
from vaylix_protocol import ErrorCode
from vaylix_server.access import AccessState, decode_access_state
from vaylix_server.app.backend_marker import open_backend
from vaylix_server.app.plugins import Plugins, load_plugins
from vaylix_server.cli.tools._common import emit
from vaylix_server.cli.tools._config_file import config_flag, server_configuration
from vaylix_server.errors import ServerError, SettingsError, refusal
from vaylix_server.interfaces import EngineUnavailableError, SharedRow, StorageRequest
from vaylix_server.state.recovery import rebuild, replace_users
from vaylix_server.state.shared import SharedState
from vaylix_server.write.engine.lifecycle import open_store
from vaylix_server.write.engine.path import declares
from vaylix_server.write.engine.shared_users import MARKER_NAME
from vaylix_storage.errors import StorageError

if TYPE_CHECKING:
    from vaylix_server.interfaces import DataEngine, SharingStore, UpgradableStore
    from vaylix_server.settings import Settings


@click.group()
def engine() -> None:
    """Upgrade the tables of a data engine, or copy its users."""


@engine.command()
@config_flag
def upgrade() -> None:
    """Add what new features need to existing tables, while the servers keep running.

    Server flags go first: `vaylix --data-engine NAME --data-engine-url-file PATH engine upgrade`.
    """
    settings, _, record = _configured_engine("upgrade")
    try:
        asyncio.run(_upgrade(record, settings))
    except EngineUnavailableError as error:
        why = (
            f"data engine {record.name}: {error}; "
            "run the command again, once at a time, as a role that owns the tables"
        )
        raise ServerError(ErrorCode.ENGINE_UNAVAILABLE.describe(why)) from error


@engine.command()
@config_flag
def copy_users() -> None:
    """Replace the users and roles of a stopped server by the shared ones, to leave the engine.

    Server flags go first: `vaylix --data-dir PATH --data-engine NAME ... engine copy-users`.
    """
    settings, plugins, record = _configured_engine("copy-users")
    marker = settings.data_dir / MARKER_NAME
    if not marker.exists():
        raise SettingsError(
            f"{settings.data_dir} shares no users; pass the --data-dir of a server that does"
        )
    try:
        shared = asyncio.run(_shared_users(record, settings))
        _replace_users(settings, plugins, shared)
        # Last: until then the server does not start with half of the users.
        marker.unlink()
    except EngineUnavailableError as error:
        why = f"data engine {record.name}: {error}; nothing was changed, check the URL"
        raise ServerError(ErrorCode.ENGINE_UNAVAILABLE.describe(why)) from error
    except (StorageError, OSError) as error:
        raise refusal(error) from error
    emit(f"copied users={len(shared.users)} roles={len(shared.roles)} to {settings.data_dir}")


def _configured_engine(tool: str) -> tuple[Settings, Plugins, DataEngine]:
    settings = server_configuration().settings
    if settings.data_engine is None or settings.data_engine_url is None:
        raise SettingsError(
            "no data engine is set; pass the server's --config, or run "
            f"`vaylix --data-engine NAME --data-engine-url-file PATH engine {tool}`"
        )
    plugins = load_plugins(disabled=settings.disabled_plugins)
    return settings, plugins, plugins.data_engine(settings.data_engine)


async def _shared_users(record: DataEngine, settings: Settings) -> AccessState:
    store, row = open_store(record, settings), SharedRow()
    try:
        if declares(store, "shares_users"):
            row = await cast("SharingStore", store).read_shared(0)
    finally:
        await store.close()
    if not row.revision:
        raise EngineUnavailableError("it has no shared users")
    return decode_access_state(SharedState.decode(row.content).access)


def _replace_users(settings: Settings, plugins: Plugins, shared: AccessState) -> None:
    key_source = plugins.key_source(settings.key_provider)
    request = StorageRequest(directory=settings.data_dir, settings=settings, key_source=key_source)
    storage = open_backend(plugins.storage_backend(settings.storage_backend), request)
    try:
        machine = rebuild(storage)
        clock = TimeKeeper(wall_ms=wall_ms, elapsed_ms=boot_ms, start_ms=machine.last_timestamp_ms)
        replace_users(storage, machine, clock, shared)
    except BaseException:
        storage.abandon()
        raise
    storage.close()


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
