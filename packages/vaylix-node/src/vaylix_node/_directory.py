"""Opens the data directory of a node, under keys that derive from its secret.

Neither the secret nor a key that admits a peer is stored, so a copy of the directory is of no use.
"""

from __future__ import annotations

import hmac
from contextlib import suppress
from hashlib import scrypt
from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_node._errors import DirectoryError
from vaylix_node._forks import ForkSafeVfs
from vaylix_node.internal.members.state import STATE_NAME, NewNode, read_state
from vaylix_node.internal.system.system_time import wall_ms
from vaylix_storage import Engine, EngineOptions, EnvKeyProvider, RealVfs, RetentionPolicy
from vaylix_storage.backend import wal_storage
from vaylix_storage.errors import CorruptionError, DirectoryLockedError, KeyringError, StorageError

if TYPE_CHECKING:
    from pathlib import Path

    from vaylix_node._settings import Settings
    from vaylix_node.internal.members.credentials import Credentials
    from vaylix_node.internal.members.state import ClusterState
    from vaylix_storage.backend import Storage

# The log that a snapshot covers stays only for a member that lacks no more than this.
_RETENTION: Final = RetentionPolicy(
    segments_max=0, snapshots_max=1, follower_bytes_max=16 * 1024 * 1024
)
_REPLACE: Final = (
    "set the directory aside, call `remove_member` on another node, start this one with an empty "
    "directory, and call `add_member`"
)


class _SecretKeyProvider:
    """Wraps each storage key with a key from the secret; its context is the salt."""

    name = "vaylix-node secret"

    def __init__(self, secret: bytes, directory: Path) -> None:
        self._secret = secret
        self._directory = directory
        self._providers: dict[bytes, EnvKeyProvider] = {}

    def prepare(self) -> None:
        pass

    def wrap(self, key: bytes, context: bytes) -> bytes:
        return self._derive(context).wrap(key, context)

    def unwrap(self, wrapped: bytes, context: bytes) -> bytes:
        try:
            return self._derive(context).unwrap(wrapped, context)
        except KeyringError:
            remedy = "give the secret of its first start"
            if not (self._directory / STATE_NAME).exists():
                remedy += ", or delete it if this node has never joined a cluster"
            raise DirectoryError(
                f"{self._directory} is encrypted under another secret", remedy
            ) from None

    def _derive(self, context: bytes) -> EnvKeyProvider:
        if context not in self._providers:
            key = scrypt(self._secret, salt=context, n=2**14, r=8, p=1, dklen=32)
            self._providers[context] = EnvKeyProvider("key", environment={"key": key.hex()})
        return self._providers[context]


def open_directory(
    settings: Settings, credentials: Credentials
) -> tuple[Storage, NewNode | ClusterState]:
    """Return the locked storage, and what the node starts as. Blocks; raises `DirectoryError`."""
    # It is slow, and the handshake needs it on the event loop.
    credentials.configured_key()
    storage = open_storage(settings.directory, settings.secret)
    try:
        return storage, _identify(settings, storage, credentials)
    except BaseException:
        storage.abandon()
        raise


def open_storage(path: Path, secret: bytes) -> Storage:
    """Lock and open a directory, or make it. Blocks; raises `DirectoryError`."""
    provider, options = _SecretKeyProvider(secret, path), EngineOptions(retention=_RETENTION)
    try:
        return wal_storage(
            Engine.open(
                path, vfs=ForkSafeVfs(), provider=provider, options=options, now_ms=wall_ms()
            )
        )
    except StorageError as error:
        raise translate(error, path) from error


def close_directory(storage: Storage) -> None:
    """Release the directory. Blocks."""
    # All that was acknowledged is synced, and the next start recovers as after a crash.
    with suppress(StorageError):
        storage.close()


def with_derived_secret(state: ClusterState, credentials: Credentials) -> ClusterState:
    """Return the state with a cluster secret that its file omits."""
    secret = hmac.digest(credentials.configured_key(), state.cluster_id.encode(), "sha256")
    return msgspec.structs.replace(state, secret=secret, is_secret_logged=True)


def translate(error: StorageError, directory: Path) -> DirectoryError:
    """Return the error with a remedy for a node; some of the storage name tools of the server."""
    if isinstance(error, KeyringError) and _SecretKeyProvider.name in error.reason:
        cause = f"{directory} belongs to a Vaylix server or store, not to a `Node`"
        return DirectoryError(cause, "choose another directory")
    cause = str(error).removesuffix(f" ({error.remedy})")
    if isinstance(error, DirectoryLockedError):
        advice = "a node runs in one process, and `directory_timeout_seconds` waits for the last"
        return DirectoryError(cause, f"{error.remedy}; {advice}")
    if isinstance(error, CorruptionError | KeyringError):
        return DirectoryError(f"the directory is damaged: {cause}", _REPLACE)
    return DirectoryError(cause, error.remedy or "check the path, its permissions and its disk")


def read_own_state(path: Path, storage: Storage) -> ClusterState | None:
    """Return the cluster state of an open directory, if it has one; raises `DirectoryError`."""
    try:
        stored = read_state(path, RealVfs())
    except OSError as error:
        raise DirectoryError(f"{path / STATE_NAME}: {error}", "check its permissions") from error
    except DirectoryError as error:
        raise DirectoryError(error.cause, _REPLACE) from error
    if stored is not None and stored.directory_id != storage.node_id:
        raise DirectoryError(f"{path / STATE_NAME} is from another directory", _REPLACE)
    return stored


def _identify(
    settings: Settings, storage: Storage, credentials: Credentials
) -> NewNode | ClusterState:
    path = settings.directory
    stored = read_own_state(path, storage)
    if stored is None:
        assert storage.group_log is not None
        if storage.log.last_index or storage.group_log.hard_state.term:
            raise DirectoryError(f"{path} has a log, but {STATE_NAME} is missing", _REPLACE)
        return NewNode(
            cluster_name="vaylix-node",
            node_id=settings.node_id,
            directory_id=storage.node_id,
            initial_members=settings.peers,
        )
    if stored.node_id != settings.node_id:
        raise DirectoryError(
            f"{path} is the directory of the node {stored.node_id!r}, not of {settings.node_id!r}",
            "give each node a directory of its own",
        )
    return with_derived_secret(stored, credentials)
