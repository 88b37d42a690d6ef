"""Makes the store of a data engine from its plugin and the settings. Nothing connects yet."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final, cast

from vaylix_server.errors import SettingsError
from vaylix_server.interfaces import (
    EngineStore,
    PrefixStore,
    ReloadingStore,
    RosterStore,
    SealingStore,
    SharingStore,
    TimedStore,
    WarningStore,
    WholeStore,
)
from vaylix_server.settings.reading import reread_secret
from vaylix_server.system.plugin_objects import check_members
from vaylix_server.write.engine.path import declares
from vaylix_server.write.engine.sealed_store import SealedStore

if TYPE_CHECKING:
    from vaylix_server.interfaces import DataEngine, KeySource
    from vaylix_server.settings import Settings
    from vaylix_server.telemetry.event_log import EventLog


_OPTIONAL_PARTS: Final[dict[str, type]] = {
    "reads_prefixes": PrefixStore,
    "shares_users": SharingStore,
    "handles_all_keys": WholeStore,
    "lists_servers": RosterStore,
    "seals_values": SealingStore,
    "reloads_url": ReloadingStore,
    "expects_timeout": TimedStore,
    "has_warnings": WarningStore,
}


def open_store(
    record: DataEngine, settings: Settings, key_source: KeySource, log: EventLog | None = None
) -> EngineStore:
    """Return the store, behind the encryption if that is set; raises `ServerError`."""
    store, key_file = open_plugin_store(record, settings, log), settings.data_engine_key_file
    if key_file is None:
        return store
    return cast("EngineStore", SealedStore(cast("SealingStore", store), key_source.open(key_file)))


def open_plugin_store(
    record: DataEngine, settings: Settings, log: EventLog | None = None
) -> EngineStore:
    """Return the plugin's own store, which sees values as they are stored; raises `ServerError`."""
    assert settings.data_engine_url is not None
    choice = f"--data-engine {record.name}"
    if settings.max_key_bytes > record.key_bytes_max:
        raise SettingsError(
            f"{choice} limits keys to {record.key_bytes_max} bytes; "
            f"set --max-key-bytes to that or less"
        )
    try:
        store = record.open(settings.data_engine_url)
    except ValueError as error:
        raise SettingsError(f"invalid value *** for --data-engine-url: {error}") from None
    check_members(store, EngineStore, choice, ("read", "transact", "tend", "close"), log)
    for flag, part in _OPTIONAL_PARTS.items():
        if declares(store, flag):
            check_members(store, part, choice, vars(part), log)
    for is_set, option, flag, ability in (
        (settings.share_users, "--share-users", "shares_users", "keep users"),
        (settings.data_engine_key_file, "--data-engine-key-file", "seals_values", "encrypt values"),
    ):
        if is_set and not declares(store, flag):
            raise SettingsError(
                f"{choice} cannot {ability}; upgrade its plugin to one that declares {flag}, or "
                f"omit {option}"
            )
    if settings.data_engine_url_file is not None and declares(store, "reloads_url"):
        read_url = partial(reread_secret, settings.data_engine_url_file)
        cast("ReloadingStore", store).reload_url_with(read_url)
    if declares(store, "expects_timeout"):
        cast("TimedStore", store).expect_timeout(settings.replication_ack_timeout_ms / 1000)
    return store
