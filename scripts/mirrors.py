"""Lets pip and uv use each other's package mirror: `noxfile.py` needs both, but few users set both.

A tool that has a mirror of its own keeps it.
"""

from __future__ import annotations

import ast
import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path
from urllib.parse import urlsplit

# Settings of pip that belong to its mirror, and the variables from which uv takes them.
_UV_VARIABLES = {
    "index-url": "UV_DEFAULT_INDEX",
    "cert": "SSL_CERT_FILE",
    "client-cert": "SSL_CLIENT_CERT",
}


def variables_for_pip() -> dict[str, str]:
    """Return the variables with which pip uses the mirror of uv."""
    mirror = _uv_mirror()
    return {"PIP_INDEX_URL": mirror} if mirror and "index-url" not in _pip_settings() else {}


def variables_for_uv() -> dict[str, str]:
    """Return the variables with which uv uses the mirror of pip."""
    if _uv_mirror() or "index-url" not in (settings := _pip_settings()):
        return {}
    variables = {_UV_VARIABLES[name]: settings[name] for name in _UV_VARIABLES.keys() & settings}
    if hosts := settings.get("trusted-host"):
        # pip also takes them on separate lines.
        variables["UV_INSECURE_HOST"] = " ".join(hosts.split())
    if proxy := settings.get("proxy"):
        variables[f"{urlsplit(settings['index-url']).scheme.upper()}_PROXY"] = proxy
    # Like pip, uv then trusts the certificate authorities that a company has installed.
    return variables | {"UV_SYSTEM_CERTS": "true"}


def _pip_settings() -> dict[str, str]:
    """Return the settings of `pip install`, from its files and its variables."""
    lines = (line.partition("=") for line in _pip_configuration().splitlines())
    listed = {name: value for name, _, value in lines}
    return {
        name.removeprefix(section): ast.literal_eval(value)
        # A later section overrides an earlier one.
        for section in ("global.", "install.", ":env:.")
        for name, value in listed.items()
        if name.startswith(section) and value != "''"
    }


def _pip_configuration() -> str:
    """Return the output of `pip config list`, or nothing if there is no pip.

    The user's `python3` comes first: a virtual environment can have a pip.conf of its own, and
    the environment of nox often has no pip.
    """
    for python in ("python3", Path(sys.base_prefix, "bin", "python3"), sys.executable):
        try:
            return subprocess.check_output(
                [python, "-m", "pip", "config", "list"],
                # With a higher value, from a variable or a file, pip prints nothing.
                env=os.environ | {"PIP_QUIET": "0"},
                stderr=subprocess.DEVNULL,
                text=True,
            )
        except (OSError, subprocess.CalledProcessError):
            continue
    return ""


def _uv_mirror() -> str | None:
    """Return the default index that the user has set for uv, which may not be installed yet."""
    if variable := os.environ.get("UV_DEFAULT_INDEX") or os.environ.get("UV_INDEX_URL"):
        # It may have the form NAME=URL.
        return re.sub(r"^[\w.-]+=", "", variable)
    for file in _uv_files():
        try:
            settings = tomllib.loads(file.read_text(encoding="utf-8"))
        except (OSError, ValueError):
            # uv reports a file that it cannot use.
            continue
        defaults = (index.get("url") for index in settings.get("index", ()) if index.get("default"))
        if url := next(defaults, settings.get("index-url")):
            return str(url)
    return None


def _uv_files() -> list[Path]:
    """Return the configuration files that uv reads; a setting of an earlier one wins."""
    if chosen := os.environ.get("UV_CONFIG_FILE"):
        return [Path(chosen)]
    if os.environ.get("UV_NO_CONFIG", "").lower() in ("1", "true"):
        return []
    user = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")  # noqa: PTH111
    system = [*(os.environ.get("XDG_CONFIG_DIRS") or "/etc/xdg").split(":"), "/etc"]
    found = filter(os.path.exists, (Path(folder, "uv", "uv.toml") for folder in system))
    return [Path(user, "uv", "uv.toml"), *list(found)[:1]]
