"""The backup key, and the names of backup files. storage-format.md describes the layout.

A name holds all that retention and the choice of files need, so both work from a listing. It ends
with a MAC of the rest, so a file that no holder of the key has named is never used or deleted.
"""

from __future__ import annotations

import hashlib
import hmac
import re
from typing import TYPE_CHECKING, Final, NamedTuple

from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.hmac import HMAC

from vaylix_storage import Keyring
from vaylix_storage.errors import KeyringError
from vaylix_storage.internal import key_of_file

if TYPE_CHECKING:
    from pathlib import Path


_NAME: Final = re.compile(
    r"(?P<database>(?:cluster|server)-[0-9a-f]{16}-[0-9a-f]{16})/(?P<chain>[0-9]+-[0-9a-f]{16})/"
    r"([0-9]+)-([0-9]+)-([0-9]+)-([0-9]+)-(?P<mac>[0-9a-f]{16})\.(?P<kind>base|log|backfill)"
)


class FileName(NamedTuple):
    """The name of a base (a snapshot) or of a piece (the log entries since the previous piece).

    `serial` counts the pieces of a chain; a base has that of the first piece that it needs. `index`
    is the last entry. `time_ms` is a time of the log: a base holds no later entry, and the chain up
    to a piece lacks no entry up to it. `uptime_ms` is described in `retention`.

    A backfill has entries from before the first base of its chain. Its `serial` is its first entry.
    """

    database: str
    chain: str
    serial: int
    last_index: int
    time_ms: int
    uptime_ms: int
    is_base: bool
    is_backfill: bool = False


class BackupKey:
    """The key of `--backup-key-file`. Each use has a key of its own, derived from it."""

    def __init__(self, key: bytes) -> None:
        key_id = hmac.digest(key, b"vaylix backup key id", "sha256")[:16]
        name_key = hmac.digest(key, b"vaylix backup names", "sha256")
        # Copied for each name of a listing. The standard library takes three times as long.
        self._name_mac = HMAC(name_key, SHA256())
        self.keyring = Keyring(key_id, {key_id: hmac.digest(key, b"vaylix backup files", "sha256")})
        self._id = key_id[:8].hex()

    def database(self, identity: str, *, is_cluster: bool) -> str:
        """Return the folder for the id of a cluster, or of a standalone data directory."""
        digest = hashlib.sha256(identity.encode()).hexdigest()[:16]
        return f"{'cluster' if is_cluster else 'server'}-{digest}-{self._id}"

    def opens(self, database: str) -> bool:
        """Return whether a folder was written with this key."""
        return database.endswith(self._id)

    def mac(self, file: FileName) -> bytes:
        """Return the MAC of a name. It is also the timeline of the file, which binds the two."""
        return self.sign(f"{_stem(file)}.{_kind(file)}")

    def sign(self, text: str) -> bytes:
        """Return the MAC of any name."""
        mac = self._name_mac.copy()
        mac.update(text.encode())
        return mac.finalize()[:16]

    def path(self, file: FileName) -> str:
        """Return the name in the store."""
        return f"{_stem(file)}-{self.mac(file)[:8].hex()}.{_kind(file)}"

    def parse(self, path: str) -> FileName | None:
        """Return the parts of a name in the store; None unless this key has made it."""
        found = _NAME.fullmatch(path)
        if found is None:
            return None
        database, chain, serial, index, time_ms, uptime_ms, mac, kind = found.groups()
        if self.sign(f"{path[: found.start('mac') - 1]}.{kind}")[:8].hex() != mac:
            return None
        numbers = int(serial), int(index), int(time_ms), int(uptime_ms)
        return FileName(database, chain, *numbers, kind == "base", kind == "backfill")


def read_key(path: Path) -> BackupKey:
    """Read a key file; raises KeyringError. The server creates none: it would have no copy."""
    remedy = "name the file that `openssl rand -hex 32` made for this backup in --backup-key-file"
    try:
        with path.open("rb") as file:
            key = key_of_file(file.read)
    except OSError as error:
        reason = f"the backup key cannot be read: {error.strerror}"
        raise KeyringError(reason, path=path, remedy=remedy) from error
    if key is None:
        raise KeyringError("a backup key has 64 hexadecimal digits", path=path, remedy=remedy)
    return BackupKey(key)


def database_of(path: str) -> str | None:
    """Return the folder of what looks like a backup file, of any key."""
    found = _NAME.fullmatch(path)
    return None if found is None else found["database"]


def is_cluster(database: str) -> bool:
    """Return whether a folder is that of a cluster."""
    return database.startswith("cluster-")


def chain_number(chain: str) -> int:
    """Return the number of a chain, which is above those that existed when it began."""
    return int(chain.partition("-")[0])


def _stem(file: FileName) -> str:
    numbers = f"{file.serial:010}-{file.last_index}-{file.time_ms}-{file.uptime_ms}"
    return f"{file.database}/{file.chain}/{numbers}"


def _kind(file: FileName) -> str:
    if file.is_backfill:
        return "backfill"
    return "base" if file.is_base else "log"
