"""What every source of an import yields."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_client._transfer.ignored_fields import IgnoredFields
from vaylix_client.errors import configuration_error
from vaylix_protocol import hashes

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable, Sequence

    from vaylix_client.errors import ConfigurationError


# By the names that Redis has for them.
KINDS: Final = {"string": 0, "hash": hashes.KIND}
_SHOWN_CHARACTERS: Final = 80


class FormatError(ValueError):
    """A line of a file breaks the rules of its format."""

    def __init__(self, line: int, why: str) -> None:
        super().__init__(f"line {line}: {why}")


class Entry(msgspec.Struct, frozen=True, gc=False):
    """A key as it will be stored. `expires_at_ms` is Unix time; it and `line` are 0 for none."""

    key: bytes
    value: bytes
    expires_at_ms: int = 0
    line: int = 0
    unread_bytes: int = 0
    """The size of a value that was not fetched, since no request holds it. `value` is empty."""
    flags: int = 0
    """Those of Consul, which the HTTP port shows."""
    kind: int = 0

    @property
    def value_bytes(self) -> int:
        """The size of the value in the source."""
        return self.unread_bytes or len(self.value)


@dataclass(kw_only=True)
class Source:
    """An open source. `name` is what messages call it, and holds no password.

    `largest` has the result of `largest_of`, if the source was read in advance. `remarks` counts
    the keys that are not imported as they are, by reason; it is complete after the last entry.
    `first_hash` is known for a file. With `hashes_are_optional`, a hash that cannot be stored is
    counted, and does not stop the import of the strings, which come first. `read_hashes` then reads
    those with the given keys again.

    `guessed_format` is set if the user has named none. It and the `cautions` are shown on standard
    error before the first write, and the `warnings` in the summary.
    """

    name: str
    entries: Iterable[Entry] = ()
    count: int | None = None
    largest: Sequence[Entry] = ()
    first_hash: Entry | None = None
    hashes_are_optional: bool = False
    read_hashes: Callable[[Container[bytes]], Iterable[Entry]] | None = None
    remarks: Counter[str] = field(default_factory=Counter)
    guessed_format: str | None = None
    ignored: IgnoredFields = field(default_factory=IgnoredFields)
    cautions: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


def sizes_of(entries: Sequence[Entry]) -> tuple[list[int], list[int], list[int]]:
    """Return the sizes that a server limits: those of the keys, the values and the requests.

    A request can name a key three times: in its guard, with its value and with its expiry.
    """
    keys = [len(each.key) for each in entries]
    values = [each.unread_bytes or len(each.value) for each in entries]
    return keys, values, [3 * key + value for key, value in zip(keys, values, strict=True)]


def largest_of(entries: Sequence[Entry]) -> list[Entry]:
    """Return the entries with the longest key, the longest value, and the largest request."""
    largest = (entries[sizes.index(max(sizes))] for sizes in sizes_of(entries) if sizes)
    return list(dict.fromkeys(largest))


def shown_key(key: bytes) -> str:
    """Return a key for a message: quoted, and cut if it is long."""
    text = key.decode(errors="replace")
    return repr(text[:_SHOWN_CHARACTERS]) + ("..." if len(text) > _SHOWN_CHARACTERS else "")


def missing_extra(what: str, library: str) -> ConfigurationError:
    """Return the error for a source whose library, named as pip knows it, is not installed."""
    # Not the extra of this package: pip would look for it in an index, where it is not published.
    return configuration_error(f"an import from {what} needs a library; run: pip install {library}")
