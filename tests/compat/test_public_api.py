"""A name becomes public by a line in public_api.toml, never by accident."""

import importlib
import re
import tomllib
from pathlib import Path

import pytest

from compat import api_description as api

HERE = Path(__file__).parent
LISTED = tomllib.loads((HERE / "public_api.toml").read_text(encoding="utf-8"))
ADVICE = """
If users need a new name, add it to [modules] in tests/compat/public_api.toml: a released name can
never be withdrawn. Otherwise export it only from a module that has a leading underscore, or
`internal`, in its path. See tests/compat/README.md."""


def is_private(module: str) -> bool:
    is_below = module.startswith(tuple(f"{each}." for each in LISTED["private_by_default"]))
    has_private_path = re.search(r"\.(_|internal(\.|$))", module) is not None
    return has_private_path or (is_below and module not in LISTED["modules"])


def test_modules_export_exactly_the_names_that_are_listed() -> None:
    sources = HERE.parents[1].glob("packages/*/src")
    modules = {api.module_of(path.relative_to(at)) for at in sources for path in at.rglob("*.py")}
    exported = {
        module: {
            name
            for name in api.exports_of(importlib.import_module(module))
            if f"{module}.{name}" not in LISTED["legacy"]
        }
        for module in modules
        if not is_private(module) and module not in LISTED["legacy"]
    }
    problems = []
    for module in sorted({*exported, *LISTED["modules"]}):
        names, listed = exported.get(module, set()), set(LISTED["modules"].get(module, "").split())
        if new := " ".join(sorted(names - listed)):
            problems.append(f'exported, but not listed:  "{module}" = "{new}"')
        if gone := " ".join(sorted(listed - names)):
            problems.append(f'listed, but not exported by a public module:  "{module}" = "{gone}"')
    if problems:
        pytest.fail("\n".join([*problems, ADVICE]), pytrace=False)


def test_the_record_of_a_release_holds_each_legacy_name() -> None:
    released = set()
    for path in HERE.glob("releases/*/api.txt"):
        for title, lines in api.parse_record(path.read_text(encoding="utf-8")).items():
            module = title.removeprefix("module ")
            released |= {module, *(f"{module}.{name}" for name in lines)}
    unreleased = set(LISTED["legacy"]) - released
    assert not unreleased, "a name that no release has can be removed, or made private"
