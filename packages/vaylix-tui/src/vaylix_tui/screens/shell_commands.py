"""The commands that vaylix-client runs itself. In the console they open a screen."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, TypeVar

from vaylix_protocol import CommandError
from vaylix_protocol.grammar import help_text, tokenize, typed_tokens
from vaylix_tui.screens.audit import AuditScreen, Query
from vaylix_tui.screens.backups import BackupsScreen
from vaylix_tui.screens.clients import ClientsScreen
from vaylix_tui.screens.keys import KeysScreen
from vaylix_tui.screens.locks import LocksScreen
from vaylix_tui.screens.usage import UsageScreen

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_tui.screens.base import ConsoleScreen, ScreenContext

_Screen = TypeVar("_Screen", bound="ConsoleScreen")

_USAGES: Final = {
    "keys": "keys [pattern]",
    "watch": "watch [--prefix] <key>",
    "usage": "usage [prefix]",
    "holder": "holder [lock] | holder --prefix [prefix]",
    "report": "report <clients|slow|backups> | report audit [text]",
}
_SHELL_ONLY: Final = ("follow", "lock", "export", "import", "completion")


def run_shell_command(
    console: ScreenContext, line: str, switch: Callable[[ConsoleScreen], object]
) -> bool:
    """Run such a command, or show its help. Return false for any other line."""
    try:
        name, *words = tokenize(line.strip(), is_lenient=True) or [""]
    except CommandError:
        return False
    name = name.lower()
    if name in _SHELL_ONLY:
        why = f"{name} runs only in the shell: vaylix-client help {name}"
        console.operations.refuse_line(line, why)
    elif name == "help" and (not words or words[0].lower() in _USAGES):
        own = "\n  ".join(("These open a screen:", *_USAGES.values()))
        console.read("Commands", own if words else f"{own}\n\n{help_text()}")
    elif name not in _USAGES:
        return False
    else:
        _open_screen(console, name, line, switch)
    return True


def _open_screen(
    console: ScreenContext, name: str, line: str, switch: Callable[[ConsoleScreen], object]
) -> None:
    try:
        screen = _screen_of(console, name, typed_tokens(line.strip())[1:])
    except CommandError as error:
        console.operations.refuse_line(line, str(error))
        return
    if screen:
        console.say("")
        switch(screen)
    else:
        console.operations.refuse_line(line, f"usage: {_USAGES[name]}")


def _screen_of(console: ScreenContext, name: str, words: list[str]) -> ConsoleScreen | None:
    is_prefix = "--prefix" in words
    operands = [word for word in words if word != "--prefix"]
    text = operands[0] if operands else ""
    is_audit = name == "report" and text.lower() == "audit"
    if len(operands) > 1 + is_audit:
        return None
    if name == "usage":
        return UsageScreen(text or console.fleet.rights.first_prefix)
    if name == "holder":
        return LocksScreen(
            text or console.fleet.rights.first_prefix, is_prefix=is_prefix or not text
        )
    if name != "report":
        keys = _tab(console, KeysScreen)
        keys.choose(text + "*" * is_prefix)
        return keys
    return _report_screen(console, text.lower(), "".join(operands[1:]))


def _report_screen(console: ScreenContext, topic: str, text: str) -> ConsoleScreen | None:
    if topic == "audit":
        audit = _tab(console, AuditScreen)
        audit.choose(Query(text))
        return audit
    if topic in {"clients", "slow"}:
        clients = _tab(console, ClientsScreen)
        clients.choose(shows_slow=topic == "slow")
        return clients
    return _tab(console, BackupsScreen) if topic == "backups" else None


def _tab(console: ScreenContext, kind: type[_Screen]) -> _Screen:
    return next(screen for screen in console.tabs.values() if isinstance(screen, kind))
