"""What the build hook reads."""

from __future__ import annotations

import tomllib
from pathlib import Path

import pytest

PACKAGES = sorted((Path(__file__).parents[2] / "packages").glob("*/pyproject.toml"))


@pytest.mark.parametrize("project", PACKAGES, ids=lambda path: path.parent.name)
def test_a_package_with_compiled_code_has_the_hook_and_all_listed_modules(project: Path) -> None:
    home, tool = project.parent, tomllib.loads(project.read_text(encoding="utf-8"))["tool"]
    listed = tool.get("vaylix", {}).get("mypyc", [])
    assert [path for path in listed if not (home / path).is_file()] == []
    if listed or any(home.glob("src/**/*.pyx")):
        assert (home / "hatch_build.py").is_file()
        for target in ("wheel", "sdist"):
            assert "custom" in tool["hatch"]["build"]["targets"][target]["hooks"]
    if listed:
        tools = tool["hatch"]["build"]["targets"]["wheel"]["hooks"]["custom"]["dependencies"]
        assert any(name.startswith("mypy") for name in tools)


def test_no_package_has_a_symbolic_link_which_windows_would_check_out_as_text() -> None:
    files = [path for project in PACKAGES for path in project.parent.rglob("*")]
    assert [path for path in files if path.is_symlink()] == []
