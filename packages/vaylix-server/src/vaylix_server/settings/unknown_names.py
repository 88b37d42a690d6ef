"""Variables and keys of the configuration file that name no setting."""

from __future__ import annotations

import difflib
import re
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping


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
# Habits from other servers, which no spelling distance finds.
_SYNONYMS: Final = {"tls": "ssl", "host": "bind", "dir": "data_dir"}


def is_kubernetes_port(text: str) -> bool:
    """Return whether this is what Kubernetes puts into the variable `SERVICENAME_PORT`."""
    return text.startswith(("tcp://", "udp://", "sctp://"))


def nearest_name(name: str, names: Collection[str]) -> str | None:
    """Return the field that `name` most resembles, if any does."""
    name = name.lower().replace("-", "_")
    return _SYNONYMS.get(name) or next(iter(difflib.get_close_matches(name, names, n=1)), None)


def unknown_variables(environ: Mapping[str, str], fields: Collection[str]) -> Iterator[str]:
    """Yield a warning for each `VAYLIX_` variable that nothing reads; never with its value."""
    names = (*fields, *_OTHER_NAMES)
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
        yield f"the variable {variable} is not a setting of the server; {hint}"
