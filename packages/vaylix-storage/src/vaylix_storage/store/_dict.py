"""A persistent `MutableMapping` over a store."""

# ruff: noqa: ANN401 - the type of the values is chosen when the dictionary is opened

from __future__ import annotations

import json as jsonlib
from collections.abc import ItemsView, MutableMapping, ValuesView
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, Self

from vaylix_storage.commands import SetCondition
from vaylix_storage.store._arguments import check_number, check_type
from vaylix_storage.store._store import Store

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path


_MISSING: Final = object()
# `update` begins another batch beyond this size; the log adds less than 32 bytes to an item.
_BATCH_BYTES: Final = 4 * 1024 * 1024
_ITEM_BYTES: Final = 32
# Not msgspec, which would silently turn bytes, sets, dates and NaN into something else.
_ENCODER: Final = jsonlib.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":"))


class StoreDict(MutableMapping[str | bytes, Any]):
    """A dictionary on disk; `StoreDict.open` makes one. Use it as a context manager, or close it.

    A key is text or bytes; a text and its UTF-8 are the same key. Keys have no order. A read
    returns a copy of the value: after you change that object, assign it to its key again to store
    the change. Errors and thread rules are those of the underlying `Store`, the attribute `store`.
    `pop` and `setdefault` are atomic. An iteration leaves out the keys that are added during it.
    """

    def __init__(
        self, store: Store, *, json: bool, keys: type[str | bytes], ttl_ms: int | None
    ) -> None:
        """Use `StoreDict.open`."""
        self.store = store
        self._is_json = json
        self._has_text_keys = keys is str
        self._ttl_ms = ttl_ms

    @classmethod
    def open(
        cls,
        path: Path | str,
        *,
        json: bool = False,
        keys: type[str | bytes] = str,
        ttl_ms: int | None = None,
        **options: Any,
    ) -> Self:
        """Open a directory, or make it; `options` go to `Store.open`, with `auto_compact=True`.

        Values are bytes, or with `json` what the `json` module can encode. Iteration yields keys of
        the type `keys`, but bytes for a key that is not UTF-8. Each written key expires after
        `ttl_ms`.
        """
        check_type("json", json, bool)
        if keys not in (str, bytes):
            raise TypeError(f"keys is the type str or bytes, not {keys!r}")
        if ttl_ms is not None:
            check_number("ttl_ms", ttl_ms)
        options.setdefault("auto_compact", True)
        return cls(Store.open(path, **options), json=json, keys=keys, ttl_ms=ttl_ms)

    def __getitem__(self, key: str | bytes) -> Any:
        value = self.store.get(_encode_key(key))
        if value is None:
            raise KeyError(key)
        return self._decode(key, value)

    def __setitem__(self, key: str | bytes, value: Any) -> None:
        self.set(key, value)

    def __delitem__(self, key: str | bytes) -> None:
        if not self.store.delete(_encode_key(key)):
            raise KeyError(key)

    def __contains__(self, key: object) -> bool:
        return self.store.exists(_encode_key(key))

    def __iter__(self) -> Iterator[str | bytes]:
        keys = self.store.scan()
        return map(_decode_key, keys) if self._has_text_keys else keys

    def __len__(self) -> int:
        return len(self.store)

    def set(self, key: str | bytes, value: Any, *, ttl_ms: int | None = None) -> None:
        """Write a value that expires after `ttl_ms`; the default is the `ttl_ms` of `open`."""
        ttl_ms = self._ttl_ms if ttl_ms is None else ttl_ms
        self.store.set(_encode_key(key), self._encode(value), ttl_ms=ttl_ms)

    def ttl(self, key: str | bytes) -> int | None:
        """Return how many ms a key has left; None if it does not expire, or is absent."""
        return self.store.ttl(_encode_key(key))

    def setdefault(self, key: str | bytes, default: Any = None) -> Any:
        """Return the value of a key; write and return `default` if it is absent."""
        name = _encode_key(key)
        while (value := self.store.get(name)) is None:
            encoded = self._encode(default)
            if self.store.set(name, encoded, ttl_ms=self._ttl_ms, condition=SetCondition.NX):
                return default
        return self._decode(key, value)

    def pop(self, key: str | bytes, default: Any = _MISSING) -> Any:
        """Remove a key and return its value.

        If it is absent, return `default` or raise KeyError.
        """
        # The read raises for a value that cannot be decoded, before that is lost.
        if self.get(key, _MISSING) is not _MISSING:
            value = self.store.pop(_encode_key(key))
            if value is not None:
                return self._decode(key, value)
        if default is _MISSING:
            raise KeyError(key)
        return default

    def popitem(self) -> tuple[str | bytes, Any]:
        """Remove and return any item; KeyError if there is none."""
        for key in self:
            with suppress(KeyError):
                return key, self.pop(key)
        raise KeyError("the dictionary is empty")

    def update(self, other: Any = (), /, **named: Any) -> None:
        """Write many items, in atomic batches of up to 4 MiB.

        If any key or value has a wrong type, nothing is written.

        An item above 4 MiB gets a batch of its own. The call as a whole is not atomic: a crash can
        leave the earlier batches written, and the later ones not.
        """
        groups: list[dict[bytes, bytes]] = []
        room = 0
        for key, value in dict(other, **named).items():
            name, encoded = _encode_key(key), self._encode(value)
            size = len(name) + len(encoded) + _ITEM_BYTES
            if size > room:
                groups.append({})
                room = _BATCH_BYTES
            groups[-1][name] = encoded
            room -= size
        for group in groups:
            with self.store.batch() as batch:
                for name, encoded in group.items():
                    batch.set(name, encoded, ttl_ms=self._ttl_ms)

    def clear(self) -> None:
        """Remove all keys with one write."""
        self.store.clear()

    def items(self) -> ItemsView[str | bytes, Any]:
        """Return a view that skips the keys that expire or are removed during an iteration."""
        return _Items(self)

    def values(self) -> ValuesView[Any]:
        """Return a view of the values, which skips expired and removed keys as `items` does."""
        return _Values(self)

    def close(self) -> None:
        """Close the store. Closing twice is allowed."""
        self.store.close()

    def __enter__(self) -> Self:
        self.store.__enter__()
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def _encode(self, value: object) -> bytes:
        if self._is_json:
            return _ENCODER.encode(value).encode()
        if type(value) is not bytes:
            raise TypeError(
                f"a value is bytes, not {type(value).__name__}; open with json=True for others"
            )
        return value

    def _decode(self, key: str | bytes, value: bytes) -> Any:
        try:
            return jsonlib.loads(value.decode()) if self._is_json else value
        except ValueError as error:
            raise ValueError(
                f"the value of {key!r} is not JSON; open without json=True to read its bytes"
            ) from error


class _Items(ItemsView[str | bytes, Any]):
    _mapping: StoreDict

    def __iter__(self) -> Iterator[tuple[str | bytes, Any]]:
        for key in self._mapping:
            if (value := self._mapping.get(key, _MISSING)) is not _MISSING:
                yield key, value


class _Values(ValuesView[Any]):
    _mapping: StoreDict

    def __iter__(self) -> Iterator[Any]:
        return (value for _, value in self._mapping.items())

    def __contains__(self, value: object) -> bool:
        return value in iter(self)


def _encode_key(key: object) -> bytes:
    if isinstance(key, str):
        return key.encode()
    if type(key) is not bytes:
        raise TypeError(f"a key is str or bytes, not {type(key).__name__}")
    return key


def _decode_key(key: bytes) -> str | bytes:
    try:
        return key.decode()
    except UnicodeDecodeError:
        return key
