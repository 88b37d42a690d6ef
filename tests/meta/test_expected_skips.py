"""In CI, a skip that nobody expects fails the run."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

TESTS = Path(__file__).resolve().parents[1]
BY_MARK = "@pytest.mark.skipif(True, reason='strace is not installed')\ndef test(): pass"
BY_CALL = "def test(): pytest.skip('PostgreSQL is not installed')"
BY_IMPORT = "pytest.importorskip('no_such_module')"
EXPECTED = "def test(): pytest.skip('this machine has no IPv6')"
WITH_MYPYC = "def test(): pytest.skip('methods of compiled classes cannot be replaced')"


@pytest.mark.parametrize(
    ("source", "strict", "fails"),
    [
        (BY_MARK, "1", True),
        (BY_CALL, "1", True),
        (BY_IMPORT, "1", True),
        (EXPECTED, "1", False),
        (BY_CALL, "", False),
        (WITH_MYPYC, "1", False),
        (f"@pytest.mark.medium\n{WITH_MYPYC}", "1", True),
    ],
    ids=["mark", "call", "import", "expected", "outside CI", "quick", "medium"],
)
def test_only_expected_skips_pass_in_ci(tmp_path, source, strict, fails):
    (tmp_path / "test_it.py").write_text(f"import pytest\n{source}\n")
    finished = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "support.expected_skips"],
        cwd=tmp_path,
        env={
            "PATH": os.environ["PATH"],
            "PYTHONPATH": str(TESTS),
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
            "STRICT_SKIPS": strict,
        },
        capture_output=True,
        text=True,
        check=False,
    )

    assert bool(finished.returncode) == fails, finished.stdout
    explanation = "A medium test that skips" if "medium" in source else "This skip is not in"
    assert (explanation in finished.stdout) == fails
