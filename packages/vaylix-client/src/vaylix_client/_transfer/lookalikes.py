"""Texts that are valid in a format of the import, but were probably not meant as keys."""

from __future__ import annotations

import re
import tomllib
from typing import TYPE_CHECKING, Final

from vaylix_client._transfer.entries import shown_key

if TYPE_CHECKING:
    from collections.abc import Collection


ERROR_REPLY: Final = "looks like the error reply of a server"
CHECK_THE_WRITER: Final = "check the command that wrote it"
TOML_REMEDY: Final = "convert it to a flat JSON object"

# Names are compared in lower case, and with their letters only.
_ERROR_NAME: Final = re.compile(r"err(ors?)?(code|description|message|msg|type)?|exception|fault")
_MESSAGE_NAMES: Final = frozenset({"message", "msg", "detail", "reason"})
_STATUS_NAMES: Final = frozenset(
    {"code", "status", "statuscode", "success", "ok", "type", "details", "instance"}
    | {"documentationurl", "requestid", "traceid", "timestamp", "path"}
)
# Settings have such fields too, so they count only beside a `status` or a `detail`: as in the
# problem details of HTTP, and in the replies of Kubernetes.
_FURTHER_NAMES: Final = frozenset({"title", "kind", "apiversion", "metadata"})
# A larger object with a field `error` is more likely to hold the texts of an application.
_REPLY_FIELDS_MAX: Final = 10
_TOML_CHARACTERS_MAX: Final = 1024 * 1024


def is_error_reply(names: Collection[str]) -> bool:
    """Whether these are the fields with which HTTP and gRPC services report a failure."""
    if len(names) > _REPLY_FIELDS_MAX:
        return False
    folded = {re.sub("[^a-z]", "", name.lower()) for name in names}
    if any(map(_ERROR_NAME.fullmatch, folded)):
        return True
    further = _FURTHER_NAMES if folded & {"status", "detail"} else frozenset()
    has_message = bool(folded & _MESSAGE_NAMES) or folded >= {"kind", "apiversion", "status"}
    return has_message and folded <= _MESSAGE_NAMES | _STATUS_NAMES | further


def error_reply_warning(file: str, names: Collection[str]) -> str:
    """Return the warning for a file with the fields of an error reply, which become keys."""
    keys = ", ".join(shown_key(name.encode()) for name in names)
    return f"{file} {ERROR_REPLY}; {CHECK_THE_WRITER}, and delete any keys that it gave: {keys}"


def is_toml(text: str) -> bool:
    """Whether a text is valid TOML, and is not written as a .env file usually is.

    `A="1"` is both. A table, a list, or a space before `=` is typical only of TOML.
    """
    typical = r"(?m)^[ \t]*+(?:\[[\w.\[\]-]++\s*+$|[\w.-]++(?:[ \t]++=|=[ \t]*+\[))"
    if len(text) > _TOML_CHARACTERS_MAX or not re.search(typical, text):
        return False
    try:
        tomllib.loads(text)
    except (ValueError, RecursionError):
        return False
    return True
