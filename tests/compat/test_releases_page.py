"""docs/reference/releases.md lists the recorded releases, and the present one."""

import re
import tomllib
from importlib.metadata import version
from pathlib import Path

import pytest

from compat.record import git
from vaylix_server.state.machine import SEMANTICS_VERSION

HERE = Path(__file__).parent
PAGE = (HERE.parents[1] / "docs/reference/releases.md").read_text(encoding="utf-8")
# Release, commit and state machine version, the newest first.
ROWS = re.findall(r"(?m)^\| (\d+\.\d+\.\d+) \| `?(.*?)`? \| (\d+) \|", PAGE)
LISTED = [row for row in ROWS if row[1] != "not yet listed"]
# Recorded before the first release.
UNRELEASED = {"3ed27ce", "28866f0"}
SERVER = "packages/vaylix-server"


def test_the_page_lists_each_recorded_release() -> None:
    readme = (HERE / "README.md").read_text(encoding="utf-8")
    recorded = re.findall(r"(?m)^\| `(\w+)`, ([\d.]+) \| (\d+) \|", readme)
    assert [(commit, release, machine) for release, commit, machine in LISTED] == recorded[::-1]
    folders = {path.name for path in (HERE / "releases").iterdir() if path.is_dir()}
    assert {commit for _, commit, _ in LISTED} == folders - UNRELEASED


def test_only_the_newest_release_may_lack_its_commit() -> None:
    assert LISTED in (ROWS, ROWS[1:])


def test_the_page_has_the_present_release() -> None:
    release, _, machine = ROWS[0]
    assert version("vaylix-server") in (release, LISTED[0][0])
    if ROWS[0] not in LISTED:
        assert int(machine) == SEMANTICS_VERSION


@pytest.mark.medium
def test_each_commit_has_the_versions_of_its_row() -> None:
    if git("rev-parse", "--is-shallow-repository").strip() == b"true":
        pytest.skip("this shallow clone lacks the release")
    for release, commit, machine in LISTED:
        project = tomllib.loads(git("show", f"{commit}:{SERVER}/pyproject.toml").decode())
        line = git("grep", "-h", "^SEMANTICS_VERSION ", commit, "--", f"{SERVER}/src").decode()
        assert (project["project"]["version"], line.split()[-1]) == (release, machine)
