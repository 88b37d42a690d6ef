"""The packages of this repository, their install commands, and the variables for trying them."""

from __future__ import annotations

import os
import re
import shlex
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
PACKAGES = sorted(path.parent.name for path in ROOT.glob("packages/*/pyproject.toml"))


def drop_user_settings() -> None:
    """Remove the user's settings of Vaylix, which may name a real server, bucket or database."""
    for name in list(os.environ):
        if name.startswith("VAYLIX_") and not name.startswith(("VAYLIX_BUILD", "VAYLIX_PURE")):
            del os.environ[name]


def direct_dependencies(folder: Path, *extras: str) -> set[str]:
    """Return the packages of this repository that the pyproject.toml of a project names."""
    project = tomllib.loads((folder / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    listed = [project["dependencies"], *(project["optional-dependencies"][name] for name in extras)]
    return {re.split(r"[^\w-]", line)[0] for lines in listed for line in lines} & set(PACKAGES)


def dependencies(folder: Path, *extras: str) -> set[str]:
    """Return the packages of this repository that a project needs, directly or not."""
    direct = direct_dependencies(folder, *extras)
    return direct.union(*(dependencies(ROOT / "packages" / name) for name in direct))


def pip_commands(text: str) -> list[list[str]]:
    """Return the arguments of each `pip install` in a text."""
    lines = re.findall(r"pip install ([^`\n]*)", text.replace("\\\n", ""))
    return [shlex.split(re.sub(r"\s#.*", "", line)) for line in lines]


def install_command(package: str) -> list[str]:
    """Return the arguments of the first `pip install` in the README of a package."""
    return pip_commands((ROOT / "packages" / package / "README.md").read_text(encoding="utf-8"))[0]
