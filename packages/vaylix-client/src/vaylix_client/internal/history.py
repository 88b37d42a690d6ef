"""The lines that the histories of shell and console must not keep."""

from __future__ import annotations

from difflib import get_close_matches
from typing import Final

from vaylix_protocol import AlterUserPassword, Auth, CommandError, CreateUser, without_credentials
from vaylix_protocol.grammar import ROOT_WORDS, parse_typed_line

_PASSWORD_ROOTS: Final = frozenset(("auth", "create", "alter"))
# Shell and console run these themselves, so the grammar does not know their operands.
_OWN_ROOTS: Final = frozenset(("follow", "help", "holder", "keys", "report", "usage", "watch"))
_LOGIN_METHODS: Final = ("certificate", "token")


def holds_secret(text: str) -> bool:
    """Whether a typed or pasted text may hold a password.

    Any word of a user command can be mistyped or missing. So a line that is no command counts,
    unless it is recognizable as another command. A comment counts if it begins like a user command.
    """
    words = text.replace('"', " ").lower().lstrip("# \t").split()
    if "password" in words or without_credentials(text) != text:
        return True
    if (has_password := _has_password(text)) is not None:
        return has_password
    if "\n" in text:
        return any(map(holds_secret, text.split("\n")))
    if len(words) < 2 or words[0] in _OWN_ROOTS:
        return False
    if words[0] in _PASSWORD_ROOTS or words[1] == "user":
        return True
    is_comment = text.lstrip().startswith("#")
    return not (is_comment or words[0] in ROOT_WORDS or _is_harmless_typo(text))


def _has_password(line: str) -> bool | None:
    """Return None for a line that is no command."""
    try:
        command = parse_typed_line(line)
    except CommandError:
        return None
    if isinstance(command, CreateUser | AlterUserPassword):
        return command.password not in _LOGIN_METHODS
    return isinstance(command, Auth)


def _is_harmless_typo(line: str) -> bool:
    """Whether a corrected first word makes the line a command without a password."""
    root, _, operands = line.lower().strip().partition(" ")
    letters = sorted(root)
    swapped = [word for word in ROOT_WORDS if sorted(word) == letters]
    meant = swapped or get_close_matches(root, ROOT_WORDS, n=1, cutoff=0.75)
    return any(_has_password(f"{word} {operands}") is False for word in meant)
