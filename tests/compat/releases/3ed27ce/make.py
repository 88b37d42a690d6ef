"""Makes data directories with the release that is installed; see README.md.

python make.py TARGET DIRECTORY_OF_0_9
"""

from __future__ import annotations

import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

import vaylix_protocol as vtp
from vaylix_server.testing import ServerProcess, SocketClient

CENTURY_SECONDS = 100 * 365 * 24 * 3600


def write_first(client: SocketClient) -> None:
    client.ask_all(
        [
            vtp.Set(b"cleared", b"gone"),
            vtp.Clear(),
            vtp.Set(b"plain", b"v1"),
            vtp.Set(b"plain", b"v2"),
            vtp.Set("ключ".encode(), bytes(range(256))),
            vtp.MSet(((b"a", b"1"), (b"b", b""))),
            vtp.Expire(b"a", CENTURY_SECONDS),
            vtp.Set(b"large", b"x" * 9000),
        ]
    )


def write_second(client: SocketClient) -> None:
    client.ask_all(
        [
            *[vtp.Incr(b"counter")] * 5,
            vtp.Multi(),
            vtp.Rename(b"b", b"renamed"),
            vtp.Decr(b"counter"),
            vtp.Exec(),
            vtp.Set(b"deleted", b"gone"),
            vtp.Del((b"deleted",)),
            vtp.GetEx(b"plain", persist=True),
        ]
    )


def make(name: str, target: Path, *flags: str, ends_by_kill: bool) -> None:
    """Write with two administrators, one start after the other, and pack what is there then."""
    with tempfile.TemporaryDirectory() as place:
        root = Path(place)
        flags = tuple(flag.replace("ROOT", place) for flag in flags)
        for user, write in (("ann", write_first), ("bob", write_second)):
            account = (f"--user={user}", f"--password={user}'s secret")
            server = ServerProcess(root / "data", *account, *flags)
            server.wait_until_listening()
            with server.client() as client:
                client.login(user, f"{user}'s secret")
                write(client)
            server.kill() if ends_by_kill else server.stop()
        pack(root, target / f"{name}.tar.xz")


def migrate(name: str, target: Path, source: Path) -> None:
    """Migrate a directory of 0.9, which has more users and roles, and pack the result."""
    with tempfile.TemporaryDirectory() as place:
        root = Path(place)
        shutil.copytree(source, root / "data")
        program = Path(sys.executable).with_name("vaylix")
        subprocess.run([program, "storage", "migrate", "--data-dir", root / "data"], check=True)
        shutil.rmtree(root / "data.format3")
        pack(root, target / f"{name}.tar.xz")


def pack(root: Path, target: Path) -> None:
    with tarfile.open(target, mode="w:xz") as archive:
        for path in sorted(root.iterdir()):
            archive.add(path, path.name)


if __name__ == "__main__":
    target = Path(sys.argv[1])
    migrate("migrated", target, Path(sys.argv[2]))
    make("snapshot", target, ends_by_kill=False)
    make("log_only", target, ends_by_kill=True)
    make("key_file", target, "--key-file=ROOT/wrapping.key", ends_by_kill=False)
    archiving = ("--wal-archive-dir=ROOT/archive", "--wal-retain-segments=0")
    make("archive", target, *archiving, "--wal-segment-size-bytes=4096", ends_by_kill=False)
