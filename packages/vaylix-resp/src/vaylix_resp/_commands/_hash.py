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
        self._value = value
        # An upper bound of `len(value)`; 0 without fields.
        self.size: int = fields.size

    @property
    def value(self) -> bytes:
        """The stored form. It is computed at most once."""
        if self._value is None:
            self._value = self.fields.encode()
        return self._value

    def pages(self) -> Iterator[list[bytes]]:
        """Yield all names and values in turn, page by page."""
        page, cursor = self.fields.page(0)
        yield page
        while cursor:
            page, cursor = self.fields.page(cursor)
            yield page

    def with_fields(self, fields: dict[bytes, bytes]) -> tuple[Hash, int]:
        """Do as `updated`. If many fields are written, encode the whole hash anew."""
        count = self.fields.count()
        if _FIELDS_PER_EDIT * len(fields) < count:
            return self.updated(fields)
        words = self.fields.words()
        merged = dict(zip(words[::2], words[1::2], strict=True)) | fields
        value = encode_hash(merged)
        return Hash(PackedMap(value), value), len(merged) - count

    def updated(self, changes: Mapping[bytes, bytes | None]) -> tuple[Hash, int]:
        """Return a new hash, and by how many fields it is larger. None deletes a field."""
        fields, gained = self.fields.copy(), 0
        for name, value in changes.items():
            gained += fields.put(name, value)
        is_empty = gained <= 0 and not fields.drop_empty_pages()
        return Hash(PackedMap() if is_empty else fields), gained
