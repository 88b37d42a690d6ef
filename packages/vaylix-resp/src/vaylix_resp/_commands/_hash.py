"""A hash as evaluated commands see it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_protocol.hashes import encode_hash
from vaylix_storage.encoded import PackedMap

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

# The edit of a field takes about as long as encoding this many fields anew.
_FIELDS_PER_EDIT: Final = 4


class Hash:
    """Immutable, since a copy of a key and an undo may share it."""

    def __init__(self, fields: PackedMap, value: bytes | None = None) -> None:
        self.fields = fields
        # A copy, since a read can divide pages, which would change the size.
        self._stored: bytes | PackedMap = fields.copy() if value is None else value
        # An upper bound of `len(value)`; 0 without fields.
        self.size: int = fields.size

    @property
    def value(self) -> bytes:
        """The stored form. It is computed at most once."""
        if not isinstance(self._stored, bytes):
            self._stored = self._stored.encode()
        return self._stored

    def pages(self) -> Iterator[list[bytes]]:
        """Yield all names and values in turn, page by page."""
        page, cursor = self.fields.page(0)
        yield page
        while cursor:
            page, cursor = self.fields.page(cursor)
            yield page

    def with_fields(self, fields: dict[bytes, bytes], bytes_max: int) -> tuple[Hash, int]:
        """Do as `updated`. If many fields are written, encode the whole hash anew."""
        count = self.fields.count()
        if _FIELDS_PER_EDIT * len(fields) >= count:
            words = self.fields.words()
            merged = dict(zip(words[::2], words[1::2], strict=True)) | fields
            # Its pages are then half full, which can take more bytes than the present ones.
            if len(value := encode_hash(merged)) <= bytes_max:
                return hash_of(value), len(merged) - count
        return self.updated(fields)

    def updated(self, changes: Mapping[bytes, bytes | None]) -> tuple[Hash, int]:
        """Return a new hash, and by how many fields it is larger. None deletes a field."""
        fields, gained = self.fields.copy(), 0
        for name, value in changes.items():
            gained += fields.put(name, value)
        is_empty = None in changes.values() and not fields.drop_empty_pages()
        return (hash_of(None) if is_empty else Hash(fields)), gained


def hash_of(value: bytes | None) -> Hash:
    """Return the hash with this stored form, or one without fields."""
    return Hash(PackedMap(value, divides=True), value)
