"""No documented command asks a package index for a `vaylix` name, which anyone could register."""

from __future__ import annotations

import importlib.util
import re
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
SPEC = importlib.util.spec_from_file_location("workspace", ROOT / "scripts" / "workspace.py")
workspace = importlib.util.module_from_spec(SPEC)
SPEC.loader.exec_module(workspace)

PATTERNS = ("*.md", "docs/*/*.md", "packages/*/*.md", "examples/**/README.md")
DOCUMENTS = [path for pattern in PATTERNS for path in ROOT.glob(pattern)]
SOURCE = re.compile(
    r"(?:[\w-]+(?:\[(?P<named_extra>\w+)\])? @ )?git\+URL(?:@\w+)?"
    r"(?:#subdirectory=(?P<subdirectory>.+))?"
    r"|(?P<path>\.[^\[]*)(?:\[(?P<extra>\w+)\])?"
)


def provided_and_needed(arguments: list[str]) -> tuple[set[str], set[str]]:
    """Return the packages that a command takes from the repository, and those that it needs."""
    provided, needed = set(), set()
    for argument in arguments:
        if source := SOURCE.fullmatch(argument):
            folder = ROOT / (source["subdirectory"] or source["path"] or "")
            extras = filter(None, source.group("named_extra", "extra"))
            found = workspace.dependencies(folder, *extras)
            needed |= found
            # The root names its packages by their paths.
            provided |= set(direct_references(source)) if folder == ROOT else {folder.name}
        elif argument.startswith("vaylix"):
            needed.add(argument)
    return provided, needed


def direct_references(source: re.Match[str]) -> list[str]:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    extra = source["named_extra"] or source["extra"]
    lines = project["dependencies"] + (project["optional-dependencies"][extra] if extra else [])
    return re.findall(r"@ \{root:uri\}/packages/([\w-]+)", " ".join(lines))


@pytest.mark.parametrize("package", workspace.PACKAGES)
def test_a_readme_installs_its_package_and_all_that_it_needs_from_the_git_url(package: str) -> None:
    arguments = workspace.install_command(package)
    assert all("git+URL" in argument for argument in arguments)
    provided, needed = provided_and_needed(arguments)
    assert needed | {package} <= provided
    if "#subdirectory" in arguments[0]:
        assert provided == {package} | workspace.dependencies(ROOT / "packages" / package)


@pytest.mark.medium
def test_no_document_takes_a_package_from_an_index() -> None:
    for path in DOCUMENTS:
        for arguments in workspace.pip_commands(path.read_text(encoding="utf-8")):
            provided, needed = provided_and_needed(arguments)
            assert needed <= provided, f"{path}: {arguments}"


def test_no_message_takes_a_package_from_an_index() -> None:
    sources = [*ROOT.glob("packages/*/src/**/*.py")]
    assert sources
    advice = re.compile(r"""(pipx?|tool) install\W+vaylix""")
    assert [path for path in sources if advice.search(path.read_text(encoding="utf-8"))] == []
