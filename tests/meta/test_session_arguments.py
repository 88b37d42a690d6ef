"""How the arguments after `--` combine with the tests that a nox session selects."""

import os
import runpy
import sys
from pathlib import Path
from unittest.mock import MagicMock, patch

import pytest

ROOT = Path(__file__).resolve().parents[2]
QUICK = "not medium and not long"


@pytest.fixture(scope="module")
def sessions():
    nox = MagicMock(session=lambda function=None, **_: function or (lambda each: each))
    modules = {"nox": nox, "uv": MagicMock(find_uv_bin=lambda: "uv")}
    modules |= {"installation": MagicMock(), "mirrors": MagicMock()}
    with pytest.MonkeyPatch.context() as changes, patch.dict(os.environ):
        changes.setattr(sys, "path", [*sys.path])
        for name, module in modules.items():
            changes.setitem(sys.modules, name, module)
        return runpy.run_path(str(ROOT / "noxfile.py"))


def command_of(function, arguments):
    function(session := MagicMock(posargs=arguments.split()))
    return session.run.call_args.args


@pytest.mark.parametrize("arguments", ["", "-x", "--maxfail 3 -q", "--junitxml report.xml"])
def test_options_keep_the_selection(sessions, arguments):
    assert {QUICK, *arguments.split()} <= {*command_of(sessions["tests"], arguments)}


@pytest.mark.parametrize("arguments", ["-k clock", "-m long", "-x tests/power", "./tests/a.py::b"])
def test_named_tests_replace_the_selection(sessions, arguments):
    command = command_of(sessions["tests"], arguments)
    assert QUICK not in command
    assert " ".join(command).endswith(arguments)
