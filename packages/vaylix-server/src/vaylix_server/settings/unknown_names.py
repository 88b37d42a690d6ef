"""Variables and keys of the configuration file that name no setting."""

from __future__ import annotations

import difflib
import re
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping


_PREFIX: Final = "VAYLIX_"
# Read by the server beside its settings, by the other commands, the build or the image.
_OTHER_NAMES: Final = (
    "build",
    "build_cache",
    "config",
    "git_sha",
    "lock_name",
    "lock_token",
    "new_storage_key",
    "pure",
    "runtime_gid",
    "runtime_uid",
    "source_password",
    "storage_key",
    "token_file",
    "url",
)
_OTHER_PREFIXES: Final = (f"{_PREFIX}BENCH_", f"{_PREFIX}HEALTHCHECK_")
# Kubernetes sets these for every service whose name is `vaylix` or begins with `vaylix-`.
_OF_KUBERNETES: Final = re.compile(
    r".*_(SERVICE_HOST|SERVICE_PORT(_\w+)?|PORT_[0-9]+_(TCP|UDP|SCTP)(_PROTO|_PORT|_ADDR)?)"
)
# Habits from other servers. Such a variable may be meant for another program, so it gets a hint.
_HINTS: Final = {"host": "bind", "dir": "data_dir"}
# Words that people write for another one, or add or leave out.
_WORDS: Final = {
    "ssl": "tls",
    "certificate": "cert",
    "directory": "dir",
    "uri": "url",
    "path": "file",
    **dict.fromkeys(("pass", "passwd", "pwd"), "password"),
    **dict.fromkeys(("use", "enable", "enabled", "bytes", "seconds", "ms"), ""),
}
# Only a setting that takes a path may get `file`: the path must not become a password or a name.
_PATHS: Final = (
    *("config", "data_dir", "backup_dir", "wal_archive_dir", "local_socket"),
    *("tls_cert", "tls_key", "tls_client_ca", "tls_peer_ca"),
)
_ALIASES: Final = {
    "audit_log": "audit_log_path",
    "backup_key": "backup_key_file",
    "cluster_password": "replication_password",
    "data_engine_key": "data_engine_key_file",
    "peers": "cluster_peers",
    "storage_key_file": "key_file",
    **{f"{name}_file": name for name in _PATHS},
}


def is_kubernetes_port(text: str) -> bool:
    """Return whether this is what Kubernetes puts into the variable `SERVICENAME_PORT`."""
    return text.startswith(("tcp://", "udp://", "sctp://"))


def nearest_name(name: str, names: Collection[str]) -> str | None:
    """Return the field that `name` most resembles, if any does."""
    name = name.lower().replace("-", "_")
    # `enable_auth` must not point to its opposite.
    candidates = [each for each in names if "enable" not in name or "disable" not in each]
    close = difflib.get_close_matches(name, candidates, n=1)
    return mistyped_name(name, names) or _HINTS.get(name) or next(iter(close), None)


def mistyped_name(variable: str, names: Collection[str]) -> str | None:
    """Return the field that an unknown variable surely means; None if it may be a foreign one.

    The two may differ in underscores, `_WORDS`, the order of the letters, or one letter in ten.
    """
    typed = variable.removeprefix(_PREFIX).lower()
    spellings = _ALIASES | {name: name for name in names}
    for form in (_letters, _stem):
        letters, forms = form(typed), {form(text): name for text, name in spellings.items()}
        alike = [each for each in forms if abs(len(each) - len(letters)) <= 1]
        close = [each for each in alike if sorted(each) == sorted(letters)]
        if close := close or difflib.get_close_matches(letters, alike, n=1, cutoff=0.9):
            return forms[close[0]]
    return None


def _letters(name: str) -> str:
    return name.replace("_", "")


def _stem(name: str) -> str:
    return "".join(_WORDS.get(word, word) for word in name.split("_"))


def unknown_variables(environ: Mapping[str, str], fields: Collection[str]) -> dict[str, str]:
    """Return a warning for each `VAYLIX_` variable that nothing reads; never with its value."""
    names, warnings = (*fields, *_OTHER_NAMES), {}
    known = {_PREFIX + name.upper() for name in names}
    for variable in sorted(environ):
        if (
            not variable.startswith(_PREFIX)
            or variable in known
            or variable.startswith(_OTHER_PREFIXES)
            or _OF_KUBERNETES.fullmatch(variable)
            or (variable.endswith("_PORT") and is_kubernetes_port(environ[variable]))
        ):
            continue
        nearest = nearest_name(variable.removeprefix(_PREFIX), names)
        hint = f"did you mean {_PREFIX}{nearest.upper()}?" if nearest else "see `vaylix --help`"
        warnings[variable] = f"the variable {variable} is not a setting of the server; {hint}"
    return warnings
