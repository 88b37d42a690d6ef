"""A cache of the public keys of an issuer, which follows rotations and outlasts outages."""

from __future__ import annotations

import json
from contextlib import suppress
from http.client import HTTPException
from math import inf
from threading import Lock
from time import monotonic
from typing import TYPE_CHECKING, Final

from jwt import PyJWK, PyJWTError

from vaylix_jwt._issuer import TIMEOUT_SECONDS
from vaylix_server.interfaces import CredentialRefusedError

if TYPE_CHECKING:
    from collections.abc import Callable

# None with a shared secret, since the keys are public.
ALGORITHMS: Final = (
    *(f"{family}{bits}" for family in ("RS", "PS", "ES") for bits in (256, 384, 512)),
    "EdDSA",
)
_FRESH_SECONDS: Final = 300
_UNKNOWN_KEY_SECONDS: Final = 5


class KeyCache:
    """Thread-safe. While one thread fetches, the others use the known keys."""

    def __init__(self, fetch: Callable[[], bytes]) -> None:
        self._fetch = fetch
        self._keys: dict[str | None, PyJWK] = {}
        self._fetched_at = -inf
        self._failure: str | None = None
        self._lock = Lock()

    def find(self, key_id: str | None) -> PyJWK:
        """Return a key. Raise `CredentialRefusedError`, or `OSError` if the issuer may have it."""
        failure: str | None = "timed out"
        if self._lock.acquire(timeout=0 if key_id in self._keys else TIMEOUT_SECONDS):
            try:
                self._refresh(_FRESH_SECONDS if key_id in self._keys else _UNKNOWN_KEY_SECONDS)
                failure = self._failure
            finally:
                self._lock.release()
        if (key := self._keys.get(key_id)) is not None:
            return key
        if failure is not None:
            raise OSError(f"the keys of the issuer cannot be read: {failure}")
        raise CredentialRefusedError("the key of the token is not a public key of the issuer")

    def _refresh(self, age_seconds_max: float) -> None:
        if monotonic() - self._fetched_at >= age_seconds_max:
            try:
                self._keys, self._failure = _parse(self._fetch()), None
            except (OSError, HTTPException, ValueError) as error:
                self._failure = str(error)
            self._fetched_at = monotonic()


def _parse(document: bytes) -> dict[str | None, PyJWK]:
    """Return the public signing keys by id. The only key also serves tokens without an id."""
    try:
        entries = [dict(entry) for entry in json.loads(document)["keys"]]
    except (ValueError, KeyError, TypeError):
        raise ValueError('expected a JSON Web Key Set, such as {"keys": [...]}') from None
    keys: dict[str | None, PyJWK] = {}
    for entry in entries:
        # RFC 7517 says to ignore a key that is not understood. "d" marks a private key.
        with suppress(PyJWTError, ValueError, KeyError, TypeError, NotImplementedError):
            key = PyJWK(entry)
            if key.algorithm_name in ALGORITHMS and entry.get("use") != "enc" and "d" not in entry:
                keys[key.key_id] = key
    if len(keys) == 1:
        (keys[None],) = keys.values()
    return keys
