"""Siblings depend on each other by ranges that fit, and every package is complete."""

from __future__ import annotations

import re
import tomllib
from datetime import date
from importlib.metadata import version
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PROJECTS = {
    path.parent.name: tomllib.loads(path.read_text(encoding="utf-8"))
    for path in sorted(ROOT.glob("packages/*/pyproject.toml"))
}

WHOLE = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]


def test_the_repository_installs_as_all_of_its_packages_and_their_commands():
    options = [line for extra in WHOLE["optional-dependencies"].values() for line in extra]
    # An old pip needs the URL of each package without an extra, too.
    everything = sorted(each for each in WHOLE["dependencies"] + options if "[" not in each)
    assert everything == [f"{name} @ {{root:uri}}/packages/{name}" for name in PROJECTS]
    commands = {}
    for project in PROJECTS.values():
        commands |= project["project"].get("scripts", {})
    assert WHOLE["scripts"] == commands


def numbers(text: str) -> tuple[int, ...]:
    return tuple(int(part) for part in text.split("."))


@pytest.mark.parametrize("name", PROJECTS)
def test_a_sibling_is_required_with_a_floor_and_a_ceiling_that_hold_its_version(name: str) -> None:
    for requirement in PROJECTS[name]["project"]["dependencies"]:
        found = re.fullmatch(r"(vaylix-[a-z]+)(.*)", requirement)
        if found is None:
            continue
        bounds = re.fullmatch(r">=([\d.]+),<([\d.]+)", found[2])
        assert bounds is not None, f"{requirement} needs a floor and a ceiling"
        current = numbers(PROJECTS[found[1]]["project"]["version"])
        assert numbers(bounds[1]) <= current < numbers(bounds[2])


@pytest.mark.parametrize("name", PROJECTS)
def test_the_installed_version_is_the_written_one(name: str) -> None:
    assert version(name) == PROJECTS[name]["project"]["version"]


@pytest.mark.parametrize("name", PROJECTS)
def test_the_newest_version_in_the_changelog_is_the_written_one(name: str) -> None:
    changelog = (ROOT / "packages" / name / "CHANGELOG.md").read_text(encoding="utf-8")
    headings = re.findall(r"^## (\d.*)$", changelog, re.MULTILINE)
    versions, dates = map(list, zip(*(each.split(" - ") for each in headings), strict=True))
    assert dates == sorted(dates, key=date.fromisoformat, reverse=True)
    assert versions[0] == PROJECTS[name]["project"]["version"]
    assert versions == sorted(set(versions), key=numbers, reverse=True)


@pytest.mark.parametrize("name", PROJECTS)
def test_a_package_is_complete(name: str) -> None:
    home = ROOT / "packages" / name
    module = home / "src" / name.replace("-", "_")
    for path in (
        home / "README.md",
        home / "CHANGELOG.md",
        home / "LICENSE",
        module / "py.typed",
        module / "__init__.py",
    ):
        assert path.exists(), path
    assert any((home / "tests").rglob("test_*.py"))


@pytest.mark.parametrize("name", PROJECTS)
def test_public_names_exist(name: str) -> None:
    module = __import__(name.replace("-", "_"))
    for public in getattr(module, "__all__", ()):
        assert hasattr(module, public), public
