"""The frame that `keyring.bin` and `manifest.bin` share. Pure.

    0   8  magic
    8   4  body bytes, little endian
    12  n  body, MessagePack
    ..  32 HMAC-SHA-256 of everything before, by a key derived from a storage key
    ..  4  CRC-32 of everything before, little endian

The CRC distinguishes damage from a wrong key.
"""

from __future__ import annotations

import hmac
import struct
import zlib
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Generic, TypeVar

import msgspec

from vaylix_storage.errors import CorruptionError, ForeignFormatError

if TYPE_CHECKING:
    from pathlib import Path

BODY_OFFSET: Final = 12
_START: Final = struct.Struct("<8sI")
_MAC_BYTES: Final = 32
_CRC_BYTES: Final = 4
_END_BYTES: Final = _MAC_BYTES + _CRC_BYTES

_Body = TypeVar("_Body")


@dataclass(frozen=True, slots=True)
class SignedFile(Generic[_Body]):
    """One kind of such files. `name` is what errors call it, and part of the key of its HMAC."""

    name: str
    magic: bytes
    body_type: type[_Body]
    remedy: str

    def encode(self, body: _Body, storage_key: bytes) -> bytes:
        """Return the bytes of a file."""
        encoded = msgspec.msgpack.encode(body)
        content = _START.pack(self.magic, len(encoded)) + encoded
        content += self._mac(content, storage_key)
        return content + _crc(content)

    def decode(self, content: bytes, path: Path) -> _Body:
        """Return the body, not authenticated yet. Raises CorruptionError, ForeignFormatError."""
        if len(content) < BODY_OFFSET + _END_BYTES:
            raise self._damage(path, 0, "is too short")
        if _crc(content[:-_CRC_BYTES]) != content[-_CRC_BYTES:]:
            raise self._damage(path, 0, "is damaged")
        magic, body_bytes = _START.unpack_from(content)
        if magic != self.magic:
            raise ForeignFormatError(f"this is not a {self.name} of storage format 4", path=path)
        body = content[BODY_OFFSET:-_END_BYTES]
        if body_bytes != len(body):
            raise self._damage(path, 8, "is malformed")
        try:
            return msgspec.msgpack.decode(body, type=self.body_type)
        except msgspec.MsgspecError as error:
            raise self._damage(path, BODY_OFFSET, f"is malformed: {error}") from error

    def authenticate(self, content: bytes, storage_key: bytes, path: Path, reason: str) -> None:
        """Raise CorruptionError with `reason` unless this key has signed a decoded file."""
        signed, mac = content[:-_END_BYTES], content[-_END_BYTES:-_CRC_BYTES]
        if not hmac.compare_digest(self._mac(signed, storage_key), mac):
            raise self._damage(path, len(signed), reason)

    def _mac(self, content: bytes, storage_key: bytes) -> bytes:
        mac_key = hmac.digest(storage_key, f"vaylix {self.name} mac".encode(), "sha256")
        return hmac.digest(mac_key, content, "sha256")

    def _damage(self, path: Path, offset: int, what: str) -> CorruptionError:
        reason = f"the {self.name} {what}"
        return CorruptionError(reason, path=path, offset=offset, remedy=self.remedy)


def _crc(content: bytes) -> bytes:
    return zlib.crc32(content).to_bytes(_CRC_BYTES, "little")
