"""The fields of a JSON file whose values an import does not store."""

from __future__ import annotations

import json
from collections import Counter
from contextlib import suppress
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Iterator, Mapping

    import msgspec


_NAMES_MAX: Final = 5
_NAME_CHARACTERS_MAX: Final = 80
_EMPTY: Final = (b"null", b'""')
# Those of {"key": "a", "value": "1"}, which leave none for a repeated field.
_USUAL_QUOTES: Final = 8


class _Names:
    """The first few of any number of names."""

    def __init__(self) -> None:
        self._shown: list[str] = []

    def add(self, name: str) -> None:
        shown = repr(name[:_NAME_CHARACTERS_MAX])
        if len(self._shown) <= _NAMES_MAX and shown not in self._shown:
            self._shown.append(shown)

    def __str__(self) -> str:
        more = " and others" if len(self._shown) > _NAMES_MAX else ""
        return ", ".join(self._shown[:_NAMES_MAX]) + more


class IgnoredFields:
    """Collects the names of unknown and of repeated fields, in constant memory."""

    def __init__(self) -> None:
        self._unknown, self._repeated = _Names(), _Names()
        # msgspec keeps the last of equal names, without a warning. Numbers need no conversion.
        self._decoder = json.JSONDecoder(
            object_pairs_hook=self._on_object, parse_int=len, parse_float=len
        )

    def add(self, name: str) -> None:
        """Note a field that has no meaning at its position."""
        self._unknown.add(name)

    def find_unknown(self, fields: Mapping[str, msgspec.Raw], known: Container[str]) -> None:
        """Note the fields of an object that hold something, and are not known."""
        for name, value in fields.items():
            if name not in known and bytes(memoryview(value)[:4]) not in _EMPTY:
                self.add(name)

    def find_repeated(self, text: str) -> None:
        """Note the names that any object of a JSON text has twice. Its reader reports errors."""
        with suppress(ValueError, RecursionError):
            self._decoder.decode(text)

    def checking(self, lines: Iterable[str]) -> Iterator[str]:
        """Yield JSON lines, and note their repeated fields."""
        for line in lines:
            if line.count('"') > _USUAL_QUOTES and _has_further_strings(line):
                self.find_repeated(line.lstrip("\ufeff"))
            yield line

    def warnings(self, file: str) -> Iterator[str]:
        """Yield a warning for each kind of field that was noted."""
        if names := str(self._unknown):
            yield (
                f"{file} has fields that are not imported: {names}; "
                "if you need their data, convert the file to JSON lines"
            )
        if names := str(self._repeated):
            yield (
                f"{file} repeats fields within one object, and only the last value of each is "
                f"imported: {names}; if you need the other values, give them names of their own"
            )

    def _on_object(self, pairs: list[tuple[str, object]]) -> None:
        if len(dict(pairs)) < len(pairs):
            for name, count in Counter(name for name, _ in pairs).items():
                if count > 1:
                    self._repeated.add(name)


def _has_further_strings(line: str) -> bool:
    """Whether a line has more than a key, a value and an expiry; that costs less than parsing."""
    unescaped = line.replace("\\\\", "").replace('\\"', "")
    return unescaped.count('"') > _USUAL_QUOTES + 2 * ('"expires_at_ms"' in line)
