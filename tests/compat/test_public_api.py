"""A name becomes public by a line in public_api.toml, never by accident."""

import importlib
import inspect
import tomllib
from pathlib import Path

HERE = Path(__file__).parent
LISTED = tomllib.loads((HERE / "public_api.toml").read_text(encoding="utf-8"))


def is_hook(value: object) -> bool:
    return inspect.isfunction(value) and any(name.endswith("_spec") for name in vars(value))


def exports_of(module: object) -> set[str]:
    """Return the hooks and `__all__` of a module; without `__all__`, the names that it defines."""
    defined = [
        name
        for name, value in vars(module).items()
        if name[0] != "_" and getattr(value, "__module__", None) == module.__name__
    ]
    hooks = [name for name in defined if is_hook(getattr(module, name))]
    return {*getattr(module, "__all__", defined), *hooks}


def test_modules_export_the_names_that_are_listed() -> None:
    for module, names in LISTED["modules"].items():
        assert set(names.split()) <= exports_of(importlib.import_module(module)), module
