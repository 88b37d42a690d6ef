"""A program written against a release keeps working: each `releases/*/api.txt` holds."""

import subprocess
import sys
from pathlib import Path

import pytest

HERE = Path(__file__).parent
# Two releases disagree on these values, so only the later can hold.
SUPERSEDED = {
    # The value is a description. Programs use the member.
    "3ed27ce [module vaylix_client.testing] Fault.WRONG_ID: was "
    "`member 'the answer carries the id of nobody'` and is "
    "`member 'the answer carries an id that no request has'`",
    # 3ed27ce has no clusters, and the majority of a standalone server is that server.
    "3ed27ce [module vaylix_server] Settings(): "
    "the default of `write_ack_mode` was 'local' and is 'majority'",
}


def test_the_api_of_every_release_is_still_there() -> None:
    # In a process of its own, since the check starts console scripts and subclasses classes.
    check = subprocess.run(
        [sys.executable, "-m", "compat.api_check", *sorted(HERE.glob("releases/*/api.txt"))],
        cwd=HERE.parent,
        stdout=subprocess.PIPE,
        text=True,
        check=True,
    )
    found = check.stdout.splitlines()
    if breaks := [line for line in found if line not in SUPERSEDED]:
        pytest.fail("\n".join(breaks), pytrace=False)
    assert set(found) == SUPERSEDED
