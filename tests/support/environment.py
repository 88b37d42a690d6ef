"""Gives the tests the same surroundings on every machine: variables, home, umask and short paths.

The environment variables of the user may name a server, a bucket, a database or a proxy, and
their home may have the client's contexts. No test may use these, so tests get only the variables
that are listed here, and an empty home.
"""

import os
import re
import shutil
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import pytest

UMASK = 0o022
_KEPT = re.compile(
    # These find programs and libraries, or choose a build.
    r"PATH|(DY)?LD_\w+|UV|VIRTUAL_ENV|PYENV_\w+|CC|CFLAGS|SDKROOT|VAYLIX_(PURE|BUILD\w*)"
    r"|PYTHON(PATH|HOME|MALLOC|HASHSEED|TRACEMALLOC|PYCACHEPREFIX|DONTWRITEBYTECODE)"
    # These are for the tools that run the tests.
    r"|(PYTEST|HYPOTHESIS|COVERAGE)_\w+|(ASAN|UBSAN)_OPTIONS|CI|STRICT_SKIPS"
    # With these, git may read a checkout of another owner.
    r"|SUDO_UID|GIT_CONFIG_\w+"
    # These let a test try more, or other seeds.
    r"|VAYLIX_(\w+_SEEDS?|CLUSTER_MINUTES|EXPIRED_KEYS|POWER_CUTS)"
)
# Tests put sockets below `tmp_path`, and the path of a socket has at most 104 bytes on macOS.
_TEMPORARY_BYTES_MAX = 16
_PREFIX = "vxt-"
_KEPT_SECONDS = 7 * 86_400
_OWN_BASE = pytest.StashKey[Path]()

# For the programs that download packages, which need the user's mirrors, proxies and caches.
USER_VARIABLES = dict(os.environ)


def _git_config():
    """Return the user's file of git, whose `safe.directory` may be needed to read the checkout."""
    home = Path(USER_VARIABLES.get("HOME", "/"))
    folder = USER_VARIABLES.get("XDG_CONFIG_HOME") or home / ".config"
    files = (home / ".gitconfig", Path(folder, "git", "config"))
    return str(next(filter(os.path.exists, files), os.devnull))


def isolated_variables(home):
    """Return all variables that tests get, with this folder as their home."""
    kept = {name: value for name, value in USER_VARIABLES.items() if _KEPT.fullmatch(name)}
    return (
        {"GIT_CONFIG_GLOBAL": _git_config()}
        | kept
        | {
            "HOME": str(home),
            "TMPDIR": _short_temporary_folder(),
            "LANG": "C.UTF-8",
            "TERM": "xterm",
        }
    )


def _short_temporary_folder():
    chosen = os.path.realpath(tempfile.gettempdir())
    return chosen if len(os.fsencode(chosen)) <= _TEMPORARY_BYTES_MAX else "/tmp"


def _remove_old_folders():
    """Remove the files that failed or killed runs have left a week ago."""
    for folder in Path(_short_temporary_folder()).glob(f"{_PREFIX}{'?' * 8}"):
        with suppress(OSError):
            status = folder.lstat()
            if status.st_uid == os.getuid() and status.st_mtime < time.time() - _KEPT_SECONDS:
                shutil.rmtree(folder)


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config):
    os.umask(UMASK)
    # The default has the name of the user, which can be long, too. Workers get theirs from here.
    if config.option.basetemp is None:
        _remove_old_folders()
        base = Path(tempfile.mkdtemp(prefix=_PREFIX, dir=_short_temporary_folder()))
        config.option.basetemp = config.stash[_OWN_BASE] = base


@pytest.hookimpl(tryfirst=True)
def pytest_sessionstart(session):
    # The controller of pytest-xdist runs no test, and its workers need the user's variables.
    if session.config.pluginmanager.has_plugin("dsession"):
        return
    home = tempfile.TemporaryDirectory(prefix=_PREFIX, dir=_short_temporary_folder())
    session.config.add_cleanup(home.cleanup)
    variables = isolated_variables(home.name)
    os.environ.clear()
    os.environ.update(variables)
    tempfile.tempdir = None


@pytest.hookimpl(trylast=True)
def pytest_sessionfinish(session):
    """Remove the temporary files, but keep those of failed tests for inspection."""
    if _OWN_BASE in session.config.stash and not session.testsfailed:
        shutil.rmtree(session.config.stash[_OWN_BASE], ignore_errors=True)
