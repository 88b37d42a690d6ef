"""Runs the tests of the newest release against the installed code; see README.md.

Arguments go to pytest, which runs in a temporary copy of the release without its sources.
"""

import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

from record import export, git

LIST = Path(__file__).with_suffix(".toml")
PLUGIN = """
import importlib, sys

for old, new in {moved!r}.items():
    parent, _, name = old.rpartition(".")
    sys.modules[old] = importlib.import_module(new)
    setattr(importlib.import_module(parent), name, sys.modules[old])

# Not --deselect, which also takes every test whose name begins with the given one.
def pytest_collection_modifyitems(config, items):
    excepted = [item for item in items if item.nodeid.partition("[")[0] in {exceptions!r}]
    config.hook.pytest_deselected(items=excepted)
    items[:] = [item for item in items if item not in excepted]
"""


def moved_modules(commit: str) -> dict[str, str]:
    """Return the present name of each private module that has moved since the commit."""
    options = ("--find-renames=30%", "--diff-filter=R", "--name-status")
    moved = {}
    for line in git("diff", *options, commit, "--", "packages/*/src/*.py").decode().splitlines():
        old, new = (".".join(Path(path).with_suffix("").parts[3:]) for path in line.split()[1:])
        if ("._" in old or ".internal." in old) and not old.endswith("__init__"):
            moved[old] = new.removesuffix(".__init__")
    return moved


def require(file: Path, text: str) -> str:
    """Return the content of a file of the release; exit if it lacks what the list names."""
    if not file.is_file() or text not in (content := file.read_text(encoding="utf-8")):
        sys.exit(f"{LIST.name} names what the release does not have: {file.name} {text}")
    return content


def main() -> int:
    listed = tomllib.loads(LIST.read_text(encoding="utf-8"))
    with tempfile.TemporaryDirectory(prefix="vaylix-released-") as scratch:
        release = Path(scratch)
        export(listed["commit"], release)
        for sources in release.glob("packages/*/src"):
            shutil.rmtree(sources)
        for file, texts in listed["renamed"].items():
            for old, new in texts.items():
                content = require(release / file, old).replace(old, new)
                (release / file).write_text(content, encoding="utf-8")
        for name in listed["exceptions"]:
            file, *tests = name.split("::")
            require(release / file, f"def {tests[-1]}(" if tests else "")
            if not tests:
                (release / file).unlink()
        plugin = PLUGIN.format(
            moved=moved_modules(listed["commit"]), exceptions=[*listed["exceptions"]]
        )
        (release / "tests" / "since_release.py").write_text(plugin, encoding="utf-8")
        options = ("-p", "since_release", "-o", f"testpaths={' '.join(listed['folders'])}")
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        command = [sys.executable, "-m", "pytest", *options, *sys.argv[1:]]
        return subprocess.call(command, cwd=release, env=os.environ | {"PATH": path})


if __name__ == "__main__":
    sys.exit(main())
