"""Run the README's test command with this Python, as a user whose machine has settings of its own.

    python scripts/try_tests.py [ARGUMENTS OF PYTEST]

The user has a strict umask, a long TMPDIR, `PIP_USER=1`, and the variables of the guide. All
addresses in these lead to a listener of this script. The run fails if that sees a connection.
"""

from __future__ import annotations

import os
import secrets
import socket
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

ROOT = Path(__file__).resolve().parent.parent
UMASK = 0o077


def user_variables(folder: Path, port: int) -> dict[str, str]:
    """Return the variables of the user, and make the files that they name in a folder."""
    # Longer than the path of a socket may be.
    temporary = folder / ("long" * 27)
    temporary.mkdir()
    (folder / "password").write_text("Meadow-House-42\n", encoding="utf-8")
    (folder / "backup.key").write_text(secrets.token_hex(32), encoding="utf-8")
    return {
        "TMPDIR": str(temporary),
        "PIP_USER": "1",
        "VAYLIX_URL": f"vaylix://127.0.0.1:{port}",
        "VAYLIX_PASSWORD_FILE": str(folder / "password"),
        "VAYLIX_BACKUP_URL": "s3://production/vaylix",
        "VAYLIX_BACKUP_KEY_FILE": str(folder / "backup.key"),
        "AWS_ENDPOINT_URL": f"http://127.0.0.1:{port}",
        "AWS_ALLOW_HTTP": "true",
        "AWS_ACCESS_KEY_ID": "example",
        "AWS_SECRET_ACCESS_KEY": "example",
        "AWS_REGION": "eu-central-1",
        "PGHOST": "127.0.0.1",
        "PGPORT": str(port),
    }


def first_request(listener: socket.socket) -> bytes | None:
    """Return the first bytes of the first connection so far, or None if there was none."""
    listener.settimeout(0)
    try:
        connection, _ = listener.accept()
    except BlockingIOError:
        return None
    with connection:
        connection.settimeout(1)
        try:
            return connection.recv(200)
        except OSError:
            return b""


def main() -> int:
    """Return the exit code of the tests, unless one of them has used the user's server."""
    with socket.create_server(("127.0.0.1", 0)) as listener, TemporaryDirectory() as folder:
        print(f"Python {sys.version.split()[0]}, umask {UMASK:03o}", flush=True)
        code = subprocess.call(
            [sys.executable, "noxfile.py", "-s", "tests", "--", *sys.argv[1:]],
            cwd=ROOT,
            env=os.environ | user_variables(Path(folder), listener.getsockname()[1]),
            umask=UMASK,
        )
        if (request := first_request(listener)) is not None:
            raise SystemExit(f"a test connected to the user's server, and sent {request!r}")
        return code


if __name__ == "__main__":
    sys.exit(main())
