"""How `serve` and `cluster` install the checkout, with a uv that builds when the test lets it.

scripts/try_serve.py and scripts/try_cluster.py do the same with the real one.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from support import nfs

SCRIPTS = Path(__file__).resolve().parents[2] / "scripts"
SESSION = """
import sys, sitecustomize
from installation import installed
with installed() as commands:
    print("serving", (commands / "build").read_text(), flush=True)
    sys.stdin.read()
"""
UV = """#!/bin/sh
case $2 in
venv) mkdir -p "$3/bin" ;;
build) echo "${5##*/}" >>built && "$UV_PYTHON" -IS "$(dirname "$0")/compiler.py" ;;
pip) printf %s "$VAYLIX_BUILD" >"${4#--python=}/bin/build" ;;
esac
"""
# The headers of Python are imitated, as the compiler is. The checkout is on an imitated NFS.
SITE = """
import os, sysconfig, nfs
nfs.imitate()
sysconfig.get_path = lambda _: os.path.dirname(__file__)
"""
COMPILER = """
import os, socket, sys
open(os.environ["TMPDIR"] + "/object.o", "w")
test = socket.create_connection(("127.0.0.1", int(os.environ["TEST_PORT"])))
test.sendall(f"{os.environ['VAYLIX_BUILD']} {os.nice(0)}\\n".encode())
sys.exit(test.recv(100).decode() or None)
"""


class Compiler:
    """A process below uv, which runs until the test ends it."""

    def __init__(self, connection):
        self.connection = connection
        connection.settimeout(60)
        self.build, niceness = connection.recv(100).decode().split()
        self.niceness = int(niceness)

    def finish(self, error=""):
        self.connection.sendall(error.encode())
        self.connection.close()

    def has_ended(self):
        return self.connection.recv(1) == b""


class Checkout:
    def __init__(self, root, stack):
        self.root, self._stack = root, stack
        self._listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        self._listener.settimeout(60)
        (root / "scripts").mkdir()
        for name in ("installation.py", "locked.py", "machine.py", "mirrors.py"):
            shutil.copy(SCRIPTS / name, root / "scripts")
        shutil.copy(nfs.__file__, root / "scripts")
        # With this `python3`, pip has no settings.
        programs = {"uv": UV, "python3": "#!/bin/sh\necho {}\n"}
        files = {"compiler.py": COMPILER, "uv.lock": "", "scripts/Python.h": ""}
        for name, text in (programs | files | {"scripts/sitecustomize.py": SITE}).items():
            (root / name).write_text(text)
        for name in programs:
            (root / name).chmod(0o755)

    def start(self, **variables):
        session = subprocess.Popen(
            [sys.executable, "-S", "-c", SESSION],
            cwd=self.root,
            env={
                "PATH": f"{self.root}:{os.environ['PATH']}",
                "PYTHONPATH": str(self.root / "scripts"),
                "TEST_PORT": str(self._listener.getsockname()[1]),
                "CC": "true",
            }
            | variables,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
            # A test run in the background ignores it.
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),  # noqa: PLW1509
        )
        self._stack.enter_context(session)
        self._stack.callback(session.kill)
        return session

    def compiler(self, build):
        compiler = Compiler(self._stack.enter_context(self._listener.accept()[0]))
        assert compiler.build == build
        return compiler

    def serving(self):
        """Return a first start that serves, and the compiler of its full build."""
        session = self.start()
        self.compiler("native").finish()
        assert "slower build" in read_until(session, "serving native")
        return session, self.compiler("full")

    def folders(self):
        return sorted(path.name for path in self.root.glob(".nox/served/*/*") if path.is_dir())


def read_until(session, text):
    printed = ""
    while text not in printed:
        line = session.stdout.readline()
        assert line, printed
        printed += line
    return printed


@pytest.fixture
def checkout(tmp_path):
    with contextlib.ExitStack() as stack:
        yield Checkout(tmp_path, stack)


@pytest.mark.medium
def test_the_full_build_follows_at_low_priority_and_the_next_start_uses_it(checkout):
    first, compiler = checkout.serving()
    assert compiler.niceness == min(os.nice(0) + 10, 19)
    compiler.finish()
    read_until(first, "The full build is ready")
    # A program that runs must not import modules of both builds.
    assert (checkout.root / ".nox/serve/bin/build").read_text() == "native"
    assert read_until(checkout.start(), "serving") == "serving full\n"


@pytest.mark.medium
@pytest.mark.parametrize("build", ["native", "full"])
def test_ctrl_c_leaves_no_process_and_no_part_of_a_build(checkout, build):
    session, compiler = (
        checkout.serving() if build == "full" else (checkout.start(), checkout.compiler(build))
    )
    os.killpg(session.pid, signal.SIGINT)
    assert "build failed" not in session.stdout.read()
    assert checkout.folders() == (["native"] if build == "full" else [])
    assert compiler.has_ended()
    checkout.start()
    checkout.compiler(build)


def test_a_build_ends_with_a_session_that_is_killed(checkout):
    session, compiler = checkout.serving()
    session.kill()
    assert compiler.has_ended()


@pytest.mark.medium
def test_two_starts_at_once_build_once(checkout):
    first, compiler = checkout.start(), checkout.compiler("native")
    second = checkout.start()
    assert second.stdout.read(10) == "Installing"
    compiler.finish()
    for session in (first, second):
        read_until(session, "serving native")
    checkout.compiler("full").finish()
    for session in (first, second):
        read_until(session, "The full build is ready")


@pytest.mark.medium
def test_a_second_start_takes_over_the_build_of_one_that_ends(checkout):
    first, compiler = checkout.serving()
    second = checkout.start()
    read_until(second, "serving native")
    first.communicate()
    assert compiler.has_ended()
    checkout.compiler("full").finish()
    read_until(second, "The full build is ready")


@pytest.mark.medium
def test_a_full_build_that_fails_is_reported_and_tried_again(checkout):
    session, compiler = checkout.serving()
    compiler.finish("out of memory")
    assert "out of memory" in read_until(session, "The full build failed")
    read_until(checkout.start(), "serving native")
    checkout.compiler("full")


@pytest.mark.medium
def test_a_first_build_that_fails_ends_the_session_with_the_reason(checkout):
    session = checkout.start()
    checkout.compiler("native").finish("no network")
    assert "no network" in session.communicate()[0]
    assert (session.returncode, checkout.folders()) == (1, [])


@pytest.mark.medium
def test_a_build_of_sources_that_changed_meanwhile_is_discarded(checkout):
    session, compiler = checkout.serving()
    (checkout.root / "uv.lock").write_text("changed")
    compiler.finish()
    assert "sources changed" in read_until(session, "The full build failed")
    assert checkout.folders() == ["native"]


@pytest.mark.medium
@pytest.mark.parametrize(
    ("variables", "build"),
    [({"CC": "no-such-compiler"}, "python"), ({"VAYLIX_BUILD": "full"}, "full")],
)
def test_without_a_compiler_or_with_a_chosen_build_there_is_only_one(checkout, variables, build):
    session = checkout.start(**variables)
    checkout.compiler(build).finish()
    assert "full build" not in read_until(session, f"serving {build}")


@pytest.mark.medium
def test_the_package_with_most_native_code_is_built_first(checkout):
    for name, file, size in (("a", "a.py", 9), ("b", "b.pyx", 1), ("c", "c.h", 2)):
        (source := checkout.root / "packages" / name / "src").mkdir(parents=True)
        (source / file).write_text("#" * size)
        (source.parent / "pyproject.toml").touch()
    (checkout.root / "scripts/sitecustomize.py").write_text(f"{SITE}os.cpu_count = lambda: 1")
    session = checkout.start(VAYLIX_BUILD="native")
    for _ in range(4):
        checkout.compiler("native").finish()
    read_until(session, "serving")
    assert (checkout.root / "built").read_text().split() == ["c", "b", "a", checkout.root.name]


@pytest.mark.medium
def test_an_older_installation_stays_as_long_as_a_session_uses_it(checkout):
    def start_after_a_change(number):
        (checkout.root / "uv.lock").write_text(str(number))
        session = checkout.start(VAYLIX_BUILD="python")
        checkout.compiler("python").finish()
        read_until(session, "serving")
        return session

    start_after_a_change(1)
    start_after_a_change(2).communicate()
    assert len(checkout.folders()) == 2
    start_after_a_change(3)
    assert len(checkout.folders()) == 2
