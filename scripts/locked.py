"""Install the third-party packages of uv.lock into an environment, from the user's index.

    python scripts/locked.py ENVIRONMENT [OPTIONS OF `uv export`]

`uv sync` does not work with a mirror: with `--locked` it refuses a lock that was made without the
user's settings, and with `--frozen` it downloads from the addresses in the lock. So the lock is
exported, and installed by name, version and hash. The variable UV names a uv of 0.12 or newer.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

# With these, `uv pip` would change the locked versions.
_IGNORED_VARIABLES = ("UV_CONSTRAINT", "UV_OVERRIDE", "UV_EXCLUDE")


def main(environment: str, *selection: str) -> int:
    """Return the exit code of uv, which prints the reason for a failure."""
    for name in _IGNORED_VARIABLES:
        os.environ.pop(name, None)
    uv = (os.environ.get("UV", "uv"), "--quiet")
    listing = Path(environment, "locked.txt")
    export = [*uv, "export", "--frozen", "--no-emit-workspace", f"--output-file={listing}"]
    if code := subprocess.call([*export, *selection]):
        return code
    install = [*uv, "pip", "install", f"--python={environment}", f"--requirements={listing}"]
    # As for `uv sync --frozen`, the age of a locked file does not matter.
    install += ["--no-deps", "--require-hashes", "--exclude-newer=false"]
    # If the cache has all files, no index has to be reachable.
    if subprocess.call([*install, "--offline"], stderr=subprocess.DEVNULL) == 0:
        return 0
    return subprocess.call(install)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
