"""What every source of an import yields."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from vaylix_client.errors import configuration_error
from vaylix_protocol import hashes

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Sequence

    from vaylix_client.errors import ConfigurationError


# By the names that Redis has for them.
KINDS: Final = {"string": 0, "hash": hashes.KIND}
FORMATS: Final = {
    "jsonl": "JSON lines",
    "backup": "a dump of Vaylix",
    "etcd": "the output of `etcdctl get -w json`",
    "consul": "the output of `consul kv export`",
    "env": "a .env file",
    "json": "one JSON object with a key for each field",
}
_SHOWN_CHARACTERS: Final = 80
_WINDOW_BYTES: Final = 4 * 1024 * 1024


class FormatError(ValueError):
    """A file breaks the rules of its format. `line` is 0 if the error has no single place.

    `formats` are those in which the file may have been meant.
    """

    def __init__(self, line: int, why: str, formats: Collection[str] = ()) -> None:
        super().__init__(why)
        self.line, self.formats = line, formats


class Omission(NamedTuple):
    """Why keys were not copied, and the option with which a user accepts that, if there is one."""

    why: str
    option: tuple[str, ...] = ()


CONFLICT: Final = Omission(
    "kept as they were, since they exist with another value or expiry", ("--on-conflict", "skip")
)
OVERSIZED: Final = Omission("left out, since they are too large", ("--skip-oversized",))
# Vaylix has neither the leases of etcd nor an expiry of fields, so these keys would stay for ever.
LEASED: Final = Omission("left out, since they have a lease", ("--skip-ephemeral",))
EXPIRING_FIELDS: Final = Omission("left out, of type hash with expiring fields", LEASED.option)
ALL_TYPES: Final = ("--types", ",".join(KINDS))
ONLY_STRINGS: Final = ("--types", "string")


class Entry(msgspec.Struct, frozen=True, gc=False, array_like=True):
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


class Source(msgspec.Struct, kw_only=True):
    """An open source. `name` is what messages call it, and holds no password.

    `omissions` counts the keys that the import should have copied and has not. `remarks` counts
    other outcomes that lose nothing. Both are complete after the last entry. The `warnings` are
    shown in the summary.
    """

    name: str
    entries: Iterable[Entry] = ()
    count: int | None = None
    omissions: Counter[Omission] = msgspec.field(default_factory=Counter)
    remarks: Counter[str] = msgspec.field(default_factory=Counter)
    warnings: list[str] = []


def of_type(name: str) -> Omission:
    """Return the omission of a type that the user has not chosen, or that Vaylix lacks."""
    return Omission(f"left out, of type {name}", ALL_TYPES)


def windows_of(entries: Iterable[Entry], count_max: int) -> Iterator[list[Entry]]:
    """Yield the entries in lists that are small enough to be kept in memory."""
    window: list[Entry] = []
    size = 0
    for entry in entries:
        window.append(entry)
        size += len(entry.value)
        if len(window) == count_max or size >= _WINDOW_BYTES:
            yield window
            window, size = [], 0
    if window:
        yield window


def sizes_of(entries: Sequence[Entry]) -> tuple[list[int], list[int], list[int]]:
    """Return the sizes that a server limits: those of the keys, the values and the requests.

    A request can name a key three times: in its guard, with its value and with its expiry.
    """
    keys = [len(each.key) for each in entries]
    values = [each.unread_bytes or len(each.value) for each in entries]
    return keys, values, [3 * key + value for key, value in zip(keys, values, strict=True)]


def shown_key(key: bytes) -> str:
    """Return a key for a message: quoted, and cut if it is long."""
    text = key.decode(errors="replace")
    return repr(text[:_SHOWN_CHARACTERS]) + ("..." if len(text) > _SHOWN_CHARACTERS else "")


def missing_extra(what: str, library: str) -> ConfigurationError:
    """Return the error for a source whose library, named as pip knows it, is not installed."""
    # Not the extra of this package: pip would look for it in an index, where it is not published.
    return configuration_error(f"an import from {what} needs a library; run: pip install {library}")
