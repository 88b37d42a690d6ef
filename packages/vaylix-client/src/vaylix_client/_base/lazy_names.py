"""Lets a package load each of its public names at the first access."""

from __future__ import annotations

import sys
from importlib import import_module


def load_name(package: str, name: str, modules: dict[str, tuple[str, ...]]) -> object:
    """Return a name from the one of `modules` that lists it, and keep it in the package."""
    for module, names in modules.items():
        if name in names:
            found = vars(sys.modules[package])[name] = getattr(import_module(module), name)
            return found
    raise AttributeError(f"module {package!r} has no attribute {name!r}")
