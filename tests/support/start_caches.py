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
from importlib.metadata import Distribution
from types import ModuleType, SimpleNamespace

import pluggy
from cryptography.hazmat.primitives.kdf import argon2

_Argon2id = argon2.Argon2id
_entry_points = importlib.metadata.entry_points
_installed_entry_points = functools.cache(_entry_points)
_INITIAL_PATH = sys.path.copy()
_parse_hookimpl_opts = pluggy.PluginManager.parse_hookimpl_opts
_correct = set()
_no_hooks = set()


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


def cached_hookimpl_opts(manager, plugin, name):
    """Remember which names of a module are no hooks: pluggy inspects each name at each start."""
    if not isinstance(plugin, ModuleType):
        return _parse_hookimpl_opts(manager, plugin, name)
    attribute = manager.project_name, plugin, name
    if attribute in _no_hooks:
        return None
    options = _parse_hookimpl_opts(manager, plugin, name)
    if options is None:
        _no_hooks.add(attribute)
    return options


# Before the packages import these names.
argon2.Argon2id = CachedArgon2id
hashlib.scrypt = functools.cache(hashlib.scrypt)
importlib.metadata.entry_points = cached_entry_points
# Each use of the name would parse the package's metadata, which include its README.
Distribution.name = property(functools.cache(Distribution.name.fget))
pluggy.PluginManager.parse_hookimpl_opts = cached_hookimpl_opts

from vaylix_server.access import passwords  # noqa: E402

assert passwords.Argon2id is CachedArgon2id


def pytest_runtest_logstart():
    """Give each test the same sequence of salts, in which no salt occurs twice."""
    numbers = itertools.count()
    passwords.secrets = SimpleNamespace(
        token_bytes=lambda size: hashlib.shake_128(b"%d" % next(numbers)).digest(size)
    )
