"""Finds the settings that have no effect, for a start and for `config show`.

One that promises a protection stops the start, and the others get a warning. A setting counts only
if it differs from its default, so an image or a template may spell out the defaults.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING, Final, TypeAlias

from vaylix_server.app.directory_recovery import read_membership
from vaylix_server.builtin.storage_wal import KEY_VARIABLE
from vaylix_server.errors import ServerError
from vaylix_server.ports.protocol_options import ignored_limit_warnings, unserved_option_warnings
from vaylix_server.settings import Settings, flag_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from vaylix_server.app.plugins import Plugins
    from vaylix_server.interfaces import StorageBackend

    # Fields of `Settings`, and why they have no effect.
    _Unused: TypeAlias = Iterable[tuple[tuple[str, ...], str]]


# Without `node_id` and `replication_ack_timeout_ms`, which a standalone server uses, too.
_CLUSTER_SETTINGS: Final = (
    "replication_group_id",
    "replication_advertise_addr",
    "replication_user",
    "replication_password",
    "replication_outcome_cache_bytes",
    "replication_stale_after_seconds",
    "replication_heartbeat_interval_ms",
    "replication_election_timeout_min_ms",
    "replication_election_timeout_max_ms",
    "data_check_interval_seconds",
    "leader_priority",
    "follower_mode",
    "tls_peer_ca",
)
_STANDALONE: Final = (
    "this server is standalone; a cluster node needs --cluster-peers or --replication-role"
)
_NO_LOGINS: Final = "--disable-auth turns logins off"
_NO_AUDIT_LOG: Final = "this --storage-backend has no audit log; set --audit-log-path"


def unused_protections(settings: Settings, backend: StorageBackend) -> Iterator[str]:
    """Yield the refusal of each setting that would leave off what it promises."""
    if os.environ.get(KEY_VARIABLE) and (backend.name, settings.key_provider) == ("wal", "file"):
        yield (
            f"{KEY_VARIABLE} has no effect: the key is in a file; unset the variable, or set "
            '--key-provider env. For existing data, first see "A key in a variable" in '
            "docs/reference/settings.md"
        )
    for message in _messages(settings, _protections(settings, backend)):
        yield f"{message}, or remove this setting"


def unused_setting_warnings(settings: Settings, plugins: Plugins) -> Iterator[str]:
    """Yield one warning for each other setting. Reads the cluster state, and changes nothing."""
    backend = plugins.storage_backend(settings.storage_backend)
    stored, is_known = _membership(settings, backend)
    is_standalone = is_known and stored is None and not settings.forms_cluster
    unused = list(_of_any_server(settings, backend))
    if is_standalone:
        unused += _of_standalone_server(settings)
    elif stored is not None or settings.forms_cluster:
        unused += _of_member(settings, stored)
    yield from _messages(settings, unused)
    yield from _plugin_warnings(settings, plugins, is_standalone=is_standalone)
    dumps = settings.data_dir / "backups"
    if not settings.has_key_in_data_dir and any(dumps.rglob("*.json")):
        yield f"the dumps in {dumps} are not encrypted; move them to a --backup-dir elsewhere"


def _membership(settings: Settings, backend: StorageBackend) -> tuple[tuple[str, str] | None, bool]:
    """Return the names that a member has stored, and whether the directory could be read."""
    try:
        # `read_membership` takes a directory that it may not enter for an empty one.
        with suppress(FileNotFoundError):
            os.scandir(settings.data_dir).close()
        stored = read_membership(settings, backend)
    except (OSError, ServerError):
        # As for another user than the server's. The directory may be that of a member.
        return None, False
    return None if stored is None else (stored.own_member.node_id, stored.cluster_name), True


def _messages(settings: Settings, unused: _Unused) -> Iterator[str]:
    for name, why in {name: why for names, why in unused for name in names}.items():
        if getattr(settings, name) != getattr(Settings, name):
            has_file = getattr(settings, f"{name}_file", None) is not None
            yield f"{flag_of(name)}{'-file' if has_file else ''} has no effect: {why}"


def _protections(settings: Settings, backend: StorageBackend) -> _Unused:
    if not settings.ssl:
        yield ("tls_min_version",), "TLS is off; turn it on with --ssl"
    if settings.disable_auth:
        yield ("authenticator", "tls_client_user"), f"{_NO_LOGINS}; leave that out"
    if settings.audit_log_path is None and not backend.is_durable:
        yield ("audit_commands", "audit_fail_policy", "audit_sink"), _NO_AUDIT_LOG
        if settings.audit_keys:
            yield ("audit_keys",), _NO_AUDIT_LOG
    # A member needs no role after its first start.
    joins = settings.cluster_peers or settings.replication_role == "follower"
    if settings.replication_upstream and not joins:
        stored, is_known = _membership(settings, backend)
        if is_known and stored is None:
            why = (
                "this server would take writes alone; start a read replica with "
                "--replication-role follower, a --node-id and an empty --data-dir"
            )
            yield ("replication_upstream",), why


def _of_any_server(settings: Settings, backend: StorageBackend) -> _Unused:
    yield ("replication_poll_interval_ms",), "the leader pushes entries; remove it"
    yield ("replication_fetch_batch_size",), "batches are limited in bytes; remove it"
    if settings.read_replica_upstream is None:
        yield (
            ("replication_upstream",),
            "it needs --replication-role follower and no --cluster-peers",
        )
    if settings.wal_archive_dir is None:
        yield ("wal_archive_retain_seconds",), "there is no archive; set --wal-archive-dir"
    if settings.snapshot_retain == 1:
        yield ("snapshot_retain_seconds",), "--snapshot-retain 1 keeps only the newest snapshot"
    if settings.backup_url is None:
        why = "there is no continuous backup; set --backup-url"
        yield ("backup_window_seconds", "backup_interval_seconds"), why
    if settings.data_engine is not None:
        yield ("expiration_sweep_interval_seconds",), "the --data-engine removes expired keys"
    if settings.audit_log_path is None and not backend.is_durable:
        yield ("audit_rotate_bytes", "audit_retain_files"), _NO_AUDIT_LOG
    if (settings.log_format, settings.log_timestamps) == ("json", "off"):
        yield ("log_timestamps",), "--log-format json always has the time"


def _of_standalone_server(settings: Settings) -> _Unused:
    yield _CLUSTER_SETTINGS, _STANDALONE
    if settings.write_ack_mode in ("replica", "all"):
        yield ("write_ack_mode",), _STANDALONE
    # The nodes of a cluster use these for each other.
    if settings.disable_auth:
        lockout = ("auth_failure_window_seconds", "auth_failure_limit", "auth_lockout_seconds")
        yield ("user", "password", *lockout), _NO_LOGINS


def _of_member(settings: Settings, stored: tuple[str, str] | None) -> _Unused:
    yield ("wal_sync",), "the members of a cluster sync every write"
    if settings.write_ack_mode == "local":
        yield ("write_ack_mode",), "in a cluster, a write is acknowledged once a majority has it"
    if stored is None:
        return
    node_id, cluster = stored
    if settings.node_id != node_id:
        yield ("node_id",), f"{settings.data_dir} belongs to the member {node_id}"
    if settings.replication_group_id != cluster:
        yield ("replication_group_id",), f"{settings.data_dir} belongs to the cluster {cluster!r}"


def _plugin_warnings(settings: Settings, plugins: Plugins, *, is_standalone: bool) -> Iterator[str]:
    given = plugins.given_options(settings)
    served = {plugins.wire_protocol(each.name).name for each in settings.endpoints}
    for name, protocol in plugins.wire_protocols.items():
        if name in served:
            yield from ignored_limit_warnings(protocol, settings, given)
        else:
            yield from unserved_option_warnings(protocol, given, is_standalone=is_standalone)
    left_out = {plugin.name for plugin in plugins.found if plugin.problem is not None}
    for name in settings.disabled_plugins:
        if name not in left_out:
            yield (
                f"--disable-plugins {name} has no effect: no installed plugin has this name; "
                "`vaylix plugins list` shows all"
            )
