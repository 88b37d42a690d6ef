"""A name becomes public by a line in public_api.toml, never by accident."""

import importlib
import inspect
import tomllib
from pathlib import Path

import pytest

HERE = Path(__file__).parent
LISTED = tomllib.loads((HERE / "public_api.toml").read_text(encoding="utf-8"))
ADVICE = """
If users need a new name, show it in the manual, and add it to [modules] in
tests/compat/public_api.toml. Otherwise export it only from a module that has a leading underscore,
or `internal`, in its path. See tests/compat/README.md."""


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


def test_modules_export_exactly_the_names_that_are_listed() -> None:
    problems = []
    for module, listed_names in LISTED["modules"].items():
        names, listed = exports_of(importlib.import_module(module)), set(listed_names.split())
        if new := " ".join(sorted(names - listed)):
            problems.append(f'exported, but not listed:  "{module}" = "{new}"')
        if gone := " ".join(sorted(listed - names)):
            problems.append(f'listed, but not exported by a public module:  "{module}" = "{gone}"')
    if problems:
        pytest.fail("\n".join([*problems, ADVICE]), pytrace=False)
