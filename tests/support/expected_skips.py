"""With STRICT_SKIPS=1, as in CI, a test fails if it skips for a reason not listed here.

Tests skip where a program or a privilege is missing, so that anybody can run the rest. In CI that
would hide a failed installation.
"""

import os

import pytest

# Such a test must be quick or long: CI runs the medium tests only with mypyc.
WITH_MYPYC = ("compiled classes cannot be replaced", "compiled classes cannot be profiled")
EXPECTED = [
    *WITH_MYPYC,
    # Tests of file permissions need either root or another user.
    "root may write anywhere" if os.geteuid() == 0 else "only root can give files away",
    "this machine has no IPv6",
    "this shallow clone lacks the release",
]
# The session `no_compiler` sets CC.
if os.environ.get("VAYLIX_PURE") == "1" or os.environ.get("CC") == "false":
    EXPECTED.append("VAYLIX_PURE is set")


def fail_unexpected_skip(report):
    if os.environ.get("STRICT_SKIPS") != "1" or not report.skipped:
        return report
    if hasattr(report, "wasxfail"):
        return report
    _, _, reason = report.longrepr
    if reason.endswith(WITH_MYPYC) and "medium" in getattr(report, "keywords", ()):
        report.outcome = "failed"
        report.longrepr = (
            f"{reason}\nA medium test that skips here is left out of the usual CI run."
        )
    elif not reason.endswith(tuple(EXPECTED)):
        report.outcome = "failed"
        report.longrepr = f"{reason}\nThis skip is not in tests/support/expected_skips.py."
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport():
    return fail_unexpected_skip((yield))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report():
    return fail_unexpected_skip((yield))
