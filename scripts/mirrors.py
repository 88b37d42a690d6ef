"""Lets pip and uv use each other's package mirror: `noxfile.py` needs both, but few users set both.

A tool that has a mirror of its own keeps it.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

# Settings of pip that name files, and the variables from which uv takes them.
_CERTIFICATES = {"cert": "SSL_CERT_FILE", "client-cert": "SSL_CLIENT_CERT"}
# Asks the parser of `pip install`, since no command of pip shows which value is in effect:
# `config list` sorts the files by name since pip 25.2, and `config get` reads only one of them.
_PRINT_PIP_SETTINGS = """
import json
from pip._internal.commands import create_command

parser = create_command("install").parser
parser.set_defaults(index_url=None)
options, _ = parser.parse_args([])
print(json.dumps({
    "index-url": options.index_url,
    "extra-index-url": " ".join(options.extra_index_urls),
    "trusted-host": " ".join(options.trusted_hosts),
    "cert": options.cert,
    "client-cert": options.client_cert,
    "proxy": options.proxy,
}))
"""


class _UvIndexes(NamedTuple):
    """The indexes that the user has set for uv."""

    # It replaces the public index.
    default: str | None
    # The same, but only for `uv pip`.
    default_of_pip: str | None
    # uv asks these first, so one of them can be a mirror, too.
    additional: list[str]


def variables_for_pip() -> dict[str, str]:
    """Return the variables with which pip uses the indexes of uv."""
    indexes = _uv_indexes()
    if not any(indexes) or "index-url" in (settings := _pip_settings()):
        return {}
    if mirror := indexes.default_of_pip or indexes.default:
        return {"PIP_INDEX_URL": mirror}
    additional = [*settings.get("extra-index-url", "").split(), *indexes.additional]
    return {"PIP_EXTRA_INDEX_URL": " ".join(additional)}


def variables_for_uv() -> dict[str, str]:
    """Return the variables with which all commands of uv use the mirror of `uv pip` or of pip."""
    indexes = _uv_indexes()
    if indexes.default:
        return {}
    if indexes.default_of_pip:
        return {"UV_DEFAULT_INDEX": indexes.default_of_pip}
    settings = _pip_settings()
    if "index-url" not in settings:
        return {}
    variables = {"UV_DEFAULT_INDEX": settings["index-url"]}
    for name in _CERTIFICATES.keys() & settings:
        variables[_CERTIFICATES[name]] = settings[name]
    if hosts := settings.get("trusted-host"):
        variables["UV_INSECURE_HOST"] = hosts
    if proxy := settings.get("proxy"):
        variables[f"{urlsplit(settings['index-url']).scheme.upper()}_PROXY"] = proxy
    # Like pip, uv then trusts the certificate authorities that a company has installed.
    return variables | {"UV_SYSTEM_CERTS": "true"}


def _pip_settings() -> dict[str, str]:
    """Return what the files and variables of pip set for `pip install`; nothing without a pip.

    The user's `python3` comes first: a virtual environment can have a pip.conf of its own, and
    the environment of nox often has no pip.
    """
    for python in ("python3", Path(sys.base_prefix, "bin", "python3"), sys.executable):
        try:
            output = subprocess.check_output(
                [python, "-c", _PRINT_PIP_SETTINGS], stderr=subprocess.DEVNULL
            )
            return {name: value for name, value in json.loads(output).items() if value}
        except (OSError, ValueError, subprocess.CalledProcessError):
            continue
    return {}


def _uv_indexes() -> _UvIndexes:
    """Read them from the variables and the files of uv, which may not be installed yet."""
    defaults = _urls_in("UV_DEFAULT_INDEX") + _urls_in("UV_INDEX_URL")
    additional = _urls_in("UV_INDEX") + _urls_in("UV_EXTRA_INDEX_URL")
    defaults_of_pip = [*defaults]
    for file in _uv_files():
        try:
            settings = tomllib.loads(file.read_text(encoding="utf-8"))
        except (OSError, ValueError):
            # uv reports a file that it cannot use.
            continue
        for index in settings.get("index", ()):
            if "url" in index and not index.get("explicit"):
                (defaults if index.get("default") else additional).append(index["url"])
        defaults.append(settings.get("index-url", ""))
        defaults_of_pip.append(settings.get("pip", {}).get("index-url", ""))
        additional += settings.get("extra-index-url", ())
    default, of_pip = (next(filter(None, urls), None) for urls in (defaults, defaults_of_pip))
    return _UvIndexes(default, of_pip, additional)


def _urls_in(variable: str) -> list[str]:
    """Return the indexes of a variable, each of which may have the form NAME=URL."""
    return [re.sub(r"^[\w.-]+=", "", index) for index in os.environ.get(variable, "").split()]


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
