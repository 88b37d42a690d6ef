"""The installation of this checkout that the sessions `serve` and `cluster` run.

mypyc takes minutes, so a first start compiles only the native modules. The full build follows at
low priority while the servers run, and the next start uses it. VAYLIX_BUILD chooses one build.

    .nox/served/DIGEST/        one state of the sources; removed once a newer one exists
        in-use                 has a shared lock of each session, which prevents that removal
        native/, full/         an environment for each build; complete if it has the file `ready`
        native.lock, ...       held by the one process that builds that environment
    .nox/serve                 a link to the environment of the latest start

A build is a process group that runs this file. It stops and removes its files when its standard
input is closed, so it never outlives its session, even one that is killed.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import signal
import subprocess
import sys
import sysconfig
import tempfile
import threading
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from multiprocessing.pool import ThreadPool
from pathlib import Path
from typing import IO, TYPE_CHECKING

from machine import workers
from mirrors import variables_for_uv

if TYPE_CHECKING:
    from collections.abc import Iterator

ROOT = Path(__file__).resolve().parent.parent
LINK = ROOT / ".nox" / "serve"
BUILDS = ("full", "native", "python")
BACKGROUND_NICENESS = 10


def can_compile() -> bool:
    """Say whether there is a C compiler, and the headers of this interpreter."""
    headers = Path(sysconfig.get_path("include")) / "Python.h"
    compilers = os.environ.get("CC", "").split()[:1] or ("cc", "gcc", "clang")
    return headers.exists() and any(map(shutil.which, compilers))


@contextmanager
def installed() -> Iterator[Path]:
    """Install this checkout unless that is done; yield the folder of its commands.

    Earlier installations stay while sessions use them. Exits with the reason if the build fails.
    """
    chosen = os.environ.get("VAYLIX_BUILD")
    if chosen and chosen not in BUILDS:
        raise SystemExit(f"VAYLIX_BUILD is {chosen!r}; use one of {', '.join(BUILDS)}")
    with _reserved_home() as home, ExitStack() as background:
        final = home / (chosen or ("full" if can_compile() else "python"))
        is_staged = not chosen and final.name == "full" and not _is_ready(final)
        current = home / "native" if is_staged else final
        if not _is_ready(current):
            _build_now(current)
        _link(current)
        if is_staged:
            background.enter_context(_build_in_background(final))
        yield LINK.relative_to(ROOT) / "bin"


def _is_ready(environment: Path) -> bool:
    return (environment / "ready").exists()


def _digest() -> str:
    """Name what an installation of this checkout is made of."""
    tools = [sys.version, can_compile(), os.environ.get("CC"), os.environ.get("CFLAGS")]
    digest = hashlib.sha256(repr([ROOT, tools]).encode() + (ROOT / "uv.lock").read_bytes())
    for kind in ("pyproject.toml", "*.py", "src/**/*"):
        for path in sorted(ROOT.glob(f"packages/*/{kind}")):
            if path.is_file() and path.suffix not in (".pyc", ".so"):
                digest.update(bytes(path.relative_to(ROOT)) + path.read_bytes())
    return digest.hexdigest()[:16]


@contextmanager
def _locked(path: Path, mode: int = fcntl.LOCK_EX) -> Iterator[None]:
    # On NFS, a shared lock needs a file that is open for reading, an exclusive one for writing.
    with path.open("a+") as file:
        fcntl.flock(file, mode)
        yield


@contextmanager
def _reserved_home() -> Iterator[Path]:
    """Yield the folder for the present sources, which no other session removes meanwhile."""
    home = LINK.with_name("served") / _digest()
    home.parent.mkdir(parents=True, exist_ok=True)
    with ExitStack() as reservation:
        with _locked(home.with_name("lock")):
            home.mkdir(exist_ok=True)
            reservation.enter_context(_locked(home / "in-use", fcntl.LOCK_SH))
        yield home


def _link(environment: Path) -> None:
    """Let the link lead to an environment, and remove the folders that no session uses."""
    homes = environment.parent.parent
    with _locked(homes / "lock"):
        new = homes / "link"
        new.unlink(missing_ok=True)
        new.symlink_to(environment.relative_to(LINK.parent))
        if LINK.is_dir() and not LINK.is_symlink():
            shutil.rmtree(LINK)
        new.replace(LINK)
        for in_use in list(homes.glob("*/in-use")):
            # A reservation needs the lock that is held here, so an unused folder stays unused.
            if not _is_locked(in_use):
                # First, so that an interrupted removal leaves nothing that looks complete.
                for ready in in_use.parent.glob("*/ready"):
                    ready.unlink()
                shutil.rmtree(in_use.parent)


def _is_locked(path: Path) -> bool:
    """Probe a lock, and close the file: NFS cannot remove a folder that has an open file."""
    try:
        with _locked(path, fcntl.LOCK_EX | fcntl.LOCK_NB):
            return False
    except BlockingIOError:
        return True


@contextmanager
def _builder(environment: Path, niceness: int) -> Iterator[tuple[subprocess.Popen[bytes], IO[str]]]:
    """Yield the process of a build and the file of its output; stop it afterwards."""
    with tempfile.TemporaryFile("w+", errors="replace") as output:
        process = subprocess.Popen(
            [sys.executable, __file__, environment, str(niceness)],
            stdin=subprocess.PIPE,
            stdout=output,
            stderr=output,
            # Not a new session: Linux may share the cores by session, whatever the niceness.
            process_group=0,
        )
        assert process.stdin is not None
        try:
            yield process, output
        finally:
            process.stdin.close()
            process.wait()


def _build_now(environment: Path) -> None:
    duration = "a few minutes" if environment.name == "full" else "under a minute"
    with _builder(environment, 0) as (process, output):
        print(f"Installing, once, in {duration} ", end="", flush=True)
        while process.returncode is None:
            with suppress(subprocess.TimeoutExpired):
                process.wait(1)
            print(end=".", flush=True)
        print(flush=True)
        if process.returncode:
            output.seek(0)
            raise SystemExit(f"{output.read()}The installation failed.")


@contextmanager
def _build_in_background(environment: Path) -> Iterator[None]:
    is_stopped = threading.Event()

    def report() -> None:
        failed = process.wait()
        if not failed:
            print("\nThe full build is ready. The next start uses it.\n", flush=True)
        elif not is_stopped.is_set():
            output.seek(0)
            print(f"\n{output.read()}The full build failed. The next start retries.\n", flush=True)

    with _builder(environment, BACKGROUND_NICENESS) as (process, output):
        print(
            "\nThis start uses a slower build, without the modules that mypyc compiles.\n"
            "The full build runs meanwhile at low priority, for a few minutes, and takes effect\n"
            "at the first start after it is ready. If you stop earlier, the next start resumes it.",
            flush=True,
        )
        threading.Thread(target=report, daemon=True).start()
        try:
            yield
        finally:
            is_stopped.set()


def _install(environment: Path, work: Path) -> None:
    """Make an environment with all packages, and their dependencies exactly as locked."""
    variables = os.environ | variables_for_uv()
    variables |= {
        "VAYLIX_BUILD": environment.name,
        "UV_PYTHON": sys.executable,
        # A compiler that is stopped leaves its temporary files.
        "TMPDIR": str(work),
    }
    # Each build imports its tools several times.
    variables.pop("PYTHONDONTWRITEBYTECODE", None)
    if environment.name == "full":
        # Otherwise a compilation that fails would be left out, and never be tried again.
        variables["HATCH_BUILD_HOOK_ENABLE_MYPYC"] = "1"
        # A first start does not wait for the bytecode of modules that it may never import.
        variables["UV_COMPILE_BYTECODE"] = "1"

    def run(*command: str | Path) -> None:
        subprocess.check_call(command, cwd=ROOT, env=variables, stdin=subprocess.DEVNULL)

    uv = (os.environ.get("UV", "uv"), "--quiet")
    run(*uv, "venv", environment)
    locked = Path(__file__).with_name("locked.py")
    run(sys.executable, locked, environment, "--all-packages", "--no-default-groups")
    # The largest native module takes half of the time, on one core, so it must start first.
    # `uv build --all-packages` would choose any order.
    projects = (path.parent for path in ROOT.glob("packages/*/pyproject.toml"))
    packages = [*sorted(projects, key=_native_bytes, reverse=True), ROOT]
    # Not with `uv sync`, which would cache a slower wheel for every later installation.
    build = partial(run, *uv, "build", "--wheel", f"--out-dir={work / 'wheels'}")
    # After a failure or a signal, this pool starts no further build and waits for none.
    with ThreadPool(workers()) as pool:
        list(pool.imap_unordered(build, packages))
    wheels = sorted(work.glob("wheels/*.whl"))
    run(*uv, "pip", "install", f"--python={environment}", "--no-deps", *wheels)
    if _digest() != environment.parent.name:
        raise SystemExit("The sources changed during the build.")


def _native_bytes(package: Path) -> int:
    sources = (path for path in package.glob("src/**/*") if path.suffix in (".pyx", ".pxi", ".h"))
    return sum(path.stat().st_size for path in sources)


def _build(environment: Path, niceness: int) -> None:
    """Build an environment completely or not at all, as the leader of a process group."""

    def stop_group() -> None:
        os.killpg(os.getpid(), signal.SIGTERM)

    def stop_with_session() -> None:
        os.read(sys.stdin.fileno(), 1)
        stop_group()

    os.nice(niceness)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("The build was stopped."))
    threading.Thread(target=stop_with_session, daemon=True).start()
    work = environment.with_suffix(".work")
    with _locked(environment.with_suffix(".lock")):
        if _is_ready(environment):
            return
        try:
            # A power cut leaves these.
            for folder in (environment, work):
                shutil.rmtree(folder, ignore_errors=True)
            work.mkdir()
            _install(environment, work)
            (environment / "ready").touch()
        except subprocess.CalledProcessError:
            # The command has printed the reason.
            sys.exit(1)
        finally:
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
            stop_group()
            shutil.rmtree(work, ignore_errors=True)
            if not _is_ready(environment):
                shutil.rmtree(environment, ignore_errors=True)


if __name__ == "__main__":
    _build(Path(sys.argv[1]), int(sys.argv[2]))
