"""`vaylix engine`: upgrades and encryption of a data engine, and the way back for its users."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack, suppress
from functools import partial
from typing import TYPE_CHECKING, cast

import click

from vaylix_node.internal.system.clock import TimeKeeper
from vaylix_node.internal.system.system_time import boot_ms, wall_ms
from vaylix_protocol import ErrorCode
from vaylix_protocol.internal import say
from vaylix_protocol.reach import describe_reach
from vaylix_server.access import AccessState, decode_access_state
from vaylix_server.app.backend_opening import open_backend
from vaylix_server.app.plugins import Plugins, load_plugins
from vaylix_server.cli.tools._common import PathOption, emit, now_ms
from vaylix_server.cli.tools._config_file import config_flag, server_configuration
from vaylix_server.errors import ServerError, SettingsError, refusal
from vaylix_server.interfaces import (
    EngineSetupError,
    EngineUnavailableError,
    OutcomeUnknownError,
    SharedRow,
    StorageRequest,
)
from vaylix_server.state.recovery import rebuild, replace_users
from vaylix_server.state.shared import SharedState
from vaylix_server.write.engine.data_key import DataKey
from vaylix_server.write.engine.opening import open_plugin_store, open_store
from vaylix_server.write.engine.path import declares
from vaylix_server.write.engine.shared_users import MARKER_NAME
from vaylix_storage.errors import StorageError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from pathlib import Path

    from vaylix_server.interfaces import (
        DataEngine,
        EngineStore,
        KeySource,
        SealingStore,
        SharingStore,
        UpgradableStore,
        WarningStore,
    )
    from vaylix_server.settings import Settings
    from vaylix_storage import KeyProvider


@click.group()
def engine() -> None:
    """Upgrade or encrypt the tables of a data engine, or copy its users."""


@engine.command()
@config_flag
def upgrade() -> None:
    """Add what new features need to existing tables, while the servers keep running.

    Server flags go first: `vaylix --data-engine NAME --data-engine-url-file PATH engine upgrade`.
    """
    settings, plugins, record = _configured_engine()
    try:
        asyncio.run(_upgrade(record, _store_of(record, settings, plugins)))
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
    settings, plugins, record = _configured_engine()
    marker = settings.data_dir / MARKER_NAME
    if not marker.exists():
        raise SettingsError(
            f"{settings.data_dir} shares no users; pass the --data-dir of a server that does"
        )
    read_at_ms = now_ms()
    try:
        shared = asyncio.run(_shared_users(_store_of(record, settings, plugins)))
        _replace_users(settings, plugins, shared)
        # Last: until then the server does not start with half of the users.
        marker.unlink()
    except EngineUnavailableError as error:
        why = f"data engine {record.name}: {error}; nothing was changed, check the URL"
        raise ServerError(ErrorCode.ENGINE_UNAVAILABLE.describe(why)) from error
    except (StorageError, OSError) as error:
        raise refusal(error) from error
    emit(f"copied users={len(shared.users)} roles={len(shared.roles)} to {settings.data_dir}")
    say(describe_reach(read_at_ms))


@engine.command()
@config_flag
def encrypt() -> None:
    """Encrypt the values and the shared users, and create the key file if it is missing.

    Writes wait meanwhile. Afterwards each server needs --data-engine-key-file.
    """
    emit(f"encrypted; start all servers with --data-engine-key-file {_with_key(_encrypt)}")


@engine.command()
@config_flag
def decrypt() -> None:
    """Store the values and the shared users in the clear again. Writes wait meanwhile."""
    _with_key(_decrypt)
    emit("decrypted; start all servers without --data-engine-key-file")


@engine.command()
@config_flag
@click.option(
    "--add",
    type=PathOption(),
    help="Let this key file open the data, too. It is created if it is missing.",
)
def rewrap(add: Path | None) -> None:
    """Change the key file: --add a new one, give it to all servers, then run this with it alone."""
    own = _with_key(partial(_rewrap, add))
    emit(f"only {own} opens the data" if add is None else f"{add} opens the data, too")


def _with_key(work: Callable[[SealingStore, KeySource, KeyProvider], Awaitable[None]]) -> Path:
    """Run a command that needs the key file; return its path."""
    settings, plugins, record = _configured_engine()
    if (path := settings.data_engine_key_file) is None:
        raise SettingsError("pass --data-engine-key-file PATH before `engine`")
    store = cast("SealingStore", open_plugin_store(record, settings))
    source = plugins.key_source(settings.data_engine_key_provider)

    async def run() -> None:
        try:
            await work(store, source, source.open(path))
        finally:
            await store.close()

    try:
        asyncio.run(run())
    except (EngineUnavailableError, OutcomeUnknownError) as error:
        is_certain = isinstance(error, EngineUnavailableError)
        outcome = "nothing was changed" if is_certain else "keep the key file, and run this again"
        why = f"data engine {record.name}: {error}; {outcome}"
        raise ServerError(ErrorCode.ENGINE_UNAVAILABLE.describe(why)) from error
    except StorageError as error:
        raise refusal(error) from error
    return path


async def _encrypt(store: SealingStore, _source: KeySource, provider: KeyProvider) -> None:
    try:
        await store.scan(0, 1)
    except EngineSetupError as error:
        raise EngineUnavailableError(error.what) from error
    key = DataKey.generate()
    await store.convert(key.seal_entries, key.seal_shared, key.wrap(provider))
    if declares(store, "has_warnings") and (warning := cast("WarningStore", store).warning):
        emit(f"warning: {warning}")


async def _decrypt(store: SealingStore, _source: KeySource, provider: KeyProvider) -> None:
    store.expect_sealed()
    key, _ = DataKey.unwrap(provider, await store.wrapped_keys())
    await store.convert(key.open_entries, key.open_shared, None)


async def _rewrap(
    added: Path | None, store: SealingStore, source: KeySource, provider: KeyProvider
) -> None:
    store.expect_sealed()
    key, own = DataKey.unwrap(provider, await store.wrapped_keys())
    copy = None if added is None else key.wrap(source.open(added))
    if copy is not None:
        with suppress(EngineSetupError):
            DataKey.unwrap(provider, [copy])
            raise SettingsError(
                f"{added} has the key of --data-engine-key-file, so the key would not change; "
                "give --add a path that does not exist yet"
            )
    await store.change_wrapped_keys(own, copy)


def _configured_engine() -> tuple[Settings, Plugins, DataEngine]:
    configuration = server_configuration()
    for note in configuration.notes:
        say(f"warning: {note}")
    settings, tool = configuration.settings, click.get_current_context().info_name
    if settings.data_engine is None or settings.data_engine_url is None:
        raise SettingsError(
            "no data engine is set; pass the server's --config, or run "
            f"`vaylix --data-engine NAME --data-engine-url-file PATH engine {tool}`"
        )
    plugins = load_plugins(disabled=settings.disabled_plugins)
    return settings, plugins, plugins.data_engine(settings.data_engine)


def _store_of(record: DataEngine, settings: Settings, plugins: Plugins) -> EngineStore:
    return open_store(record, settings, plugins.key_source(settings.data_engine_key_provider))


async def _shared_users(store: EngineStore) -> AccessState:
    row = SharedRow()
    try:
        if declares(store, "shares_users"):
            row = await cast("SharingStore", store).read_shared(0)
    finally:
        await store.close()
    if not row.revision:
        grant = row.missing_grant and f" that this role may read without `{row.missing_grant}`"
        raise EngineUnavailableError(f"it has no shared users{grant}")
    return decode_access_state(SharedState.decode(row.content).access)


def _replace_users(settings: Settings, plugins: Plugins, shared: AccessState) -> None:
    key_source = plugins.key_source(settings.key_provider)
    request = StorageRequest(directory=settings.data_dir, settings=settings, key_source=key_source)
    with ExitStack() as locks:
        storage = open_backend(plugins.storage_backend(settings.storage_backend), request, locks)
        try:
            machine = rebuild(storage)
            clock = TimeKeeper(
                wall_ms=wall_ms, elapsed_ms=boot_ms, start_ms=machine.last_timestamp_ms
            )
            replace_users(storage, machine, clock, shared)
        except BaseException:
            storage.abandon()
            raise
        storage.close()


async def _upgrade(record: DataEngine, store: EngineStore) -> None:
    try:
        if declares(store, "upgrades_schema"):
            await cast("UpgradableStore", store).upgrade(lambda name: emit(f"adding {name}"))
            emit("the tables are up to date")
        else:
            emit(f"the plugin of --data-engine {record.name} has no upgrades")
    finally:
        await store.close()
