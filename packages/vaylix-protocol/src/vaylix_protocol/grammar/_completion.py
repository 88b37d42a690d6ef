"""Completion and hints for a command that is being typed."""

from __future__ import annotations

from vaylix_protocol.grammar._lexer import fold
from vaylix_protocol.grammar._redis_forms import REDIS_FORMS
from vaylix_protocol.grammar._table import COMMANDS, IF_NOT_EXISTS, LOGIN_METHODS, USAGE


def completions(line: str) -> tuple[str, ...]:
    """Return the keywords that can stand at the end of `line`, sorted.

    Only keywords of commands are offered, never operands. The last word, if no space follows
    it yet, is taken as the beginning of a keyword. Redis commands that the shell translates, such
    as SETEX, are offered only if no Vaylix command fits.
    """
    words = fold(line).split()
    prefix = words.pop() if words and not line[-1].isspace() else ""
    position = len(words)
    found = {
        spec.keywords[position]
        for spec in COMMANDS
        if len(spec.keywords) > position
        and list(spec.keywords[:position]) == words
        and spec.keywords[position].startswith(prefix)
    }
    match words:
        case ["create" | "alter", "user", _] if prefix:
            found = {word for word in ("password", "with") if word.startswith(prefix)}
        case ["create" | "alter", "user", _, "with"]:
            found = {word for word in LOGIN_METHODS if word.startswith(prefix)}
        case ["create", "role", _, *typed] | ["create", "user", _, _, _, *typed]:
            following = IF_NOT_EXISTS[len(typed) :][:1]
            if tuple(typed) == IF_NOT_EXISTS[: len(typed)]:
                found = {word for word in following if word.startswith(prefix)}
    if not found and not words:
        found = {name for name in REDIS_FORMS if name.startswith(prefix)}
    return tuple(sorted(found))


def usage_hint(line: str) -> str:
    """Return the operands to show after a command name, such as `<key>` for `get`.

    The result is empty unless `line` is exactly the name of a command.
    """
    name = " ".join(fold(line).split())
    usage = REDIS_FORMS[name].usage if name in REDIS_FORMS else USAGE.get(name)
    return "" if usage is None else usage[len(name) :].lstrip()


def command_phrase(line: str) -> str:
    """Return the longest command name with which `line` begins, as typed; empty if none.

    A name matches only if single spaces separate its words, and a space or the end of the line
    follows it.
    """
    folded = fold(line) + " "
    names = (name for name in (*USAGE, *REDIS_FORMS) if folded.startswith(f"{name} "))
    return line[: len(max(names, key=len, default=""))]
