"""What the modules that mypyc compiles must not contain."""

import ast
import tomllib
from pathlib import Path

import pytest

PACKAGES = Path(__file__).resolve().parents[2] / "packages"


def listed_in(project):
    return tomllib.loads(project.read_text()).get("tool", {}).get("vaylix", {}).get("mypyc", [])


COMPILED = [
    project.parent / name
    for project in sorted(PACKAGES.glob("*/pyproject.toml"))
    for name in listed_in(project)
]


@pytest.mark.parametrize("module", COMPILED, ids=lambda path: f"{path.parent.name}.{path.stem}")
def test_no_class_has_keywords(module):
    """mypyc drops them silently, so a msgspec struct would get another encoding."""
    classes = [node for node in ast.parse(module.read_text()).body if type(node) is ast.ClassDef]
    assert [node.name for node in classes if node.keywords] == []
