"""Caches what each server or node within a test process would compute again when it starts.

Key derivation and the search for plugins are two thirds of such a start. All results are those of
the real functions with the real parameters, and a wrong password takes its full time. Programs that
tests start are not affected.
"""

import functools
import hashlib
import importlib.metadata
import itertools
import sys
from types import SimpleNamespace

from cryptography.hazmat.primitives.kdf import argon2

_Argon2id = argon2.Argon2id
_entry_points = importlib.metadata.entry_points
_installed_entry_points = functools.cache(_entry_points)
_INITIAL_PATH = sys.path.copy()
_correct = set()


@functools.cache
def _derive(method, material, **parameters):
    return getattr(_Argon2id(**parameters), method)(material)


class CachedArgon2id:
    def __init__(self, **parameters):
        self._parameters = parameters

    def derive(self, material):
        return _derive("derive", material, **self._parameters)

    def derive_phc_encoded(self, password):
        phc = _derive("derive_phc_encoded", password, **self._parameters)
        _correct.add((password, phc))
        return phc

    @staticmethod
    def verify_phc_encoded(password, phc):
        if (password, phc) not in _correct:
            _Argon2id.verify_phc_encoded(password, phc)
            _correct.add((password, phc))


def cached_entry_points(**selection):
    """Search again if a test has added a folder with its own plugins."""
    search = _installed_entry_points if sys.path == _INITIAL_PATH else _entry_points
    return search(**selection)


# Before the packages import these names.
argon2.Argon2id = CachedArgon2id
hashlib.scrypt = functools.cache(hashlib.scrypt)
importlib.metadata.entry_points = cached_entry_points

from vaylix_server.access import passwords  # noqa: E402

assert passwords.Argon2id is CachedArgon2id


def pytest_runtest_logstart():
    """Give each test the same sequence of salts, in which no salt occurs twice."""
    numbers = itertools.count()
    passwords.secrets = SimpleNamespace(
        token_bytes=lambda size: hashlib.shake_128(b"%d" % next(numbers)).digest(size)
    )
