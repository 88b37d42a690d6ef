"""The line in which the user types: filters, names, and commands with completion."""

from __future__ import annotations

from os.path import commonprefix
from typing import TYPE_CHECKING, Final

from textual.widgets import Input

from vaylix_client.internal.history import holds_secret
from vaylix_protocol.grammar import completions, usage_hint
from vaylix_tui.facts.text import Grade, fit
from vaylix_tui.facts.user_input import InputError, password_start
from vaylix_tui.screens.dialogs import Mask
from vaylix_tui.widgets.lines import DIM, KEY, Lines, graded, line

if TYPE_CHECKING:
    from collections.abc import Callable

    from rich.text import Text
    from textual import events


_HISTORY_MAX: Final = 100
# Completions of the commands that open a screen, by the words before them.
_SCREEN_WORDS: Final = {
    "": ("holder", "report", "usage", "watch"),
    "report": ("audit", "backups", "clients", "slow"),
}


def _completions(typed: str) -> list[str]:
    words = typed.lower().lstrip().split(" ")
    own = _SCREEN_WORDS.get(" ".join(words[:-1]), ())
    return sorted({*completions(typed), *(word for word in own if word.startswith(words[-1]))})


class Prompt(Input):
    """Replaces the footer while it is open. Enter submits its text."""

    # Shared by all screens.
    history: Final[list[str]] = []

    def __init__(self) -> None:
        super().__init__(compact=True, select_on_focus=False)
        self.cursor_blink = False
        self.is_open = False
        self._callback: Callable[[str], object] = lambda _: None
        self._on_change: Callable[[str], object] | None = None
        self._is_command = False
        self._hint = ""
        self._history_index = 0

    def open(
        self,
        sign: str,
        text: str,
        take: Callable[[str], object],
        *,
        is_command: bool = False,
        hint: str = "",
        on_change: Callable[[str], object] | None = None,
    ) -> None:
        """Prompt for a text; `take` is called with it on submit, and may raise `InputError`.

        `on_change` is called after each edit, and with an empty text if the user cancels.
        """
        self._on_change = on_change
        self.highlighter = Mask(password_start) if is_command else None
        self._callback, self._is_command, self._hint = take, is_command, hint
        self._history_index = len(self.history)
        box = self.screen.query_one("#sign", Lines)
        box.styles.width = len(sign) + 1
        box.show([line((f" {sign}", KEY))])
        self.value = text
        self.cursor_position = len(text)
        self._show()
        self._show_hint()

    def _show(self) -> None:
        self.is_open = True
        self.screen.add_class("typing")
        self.focus()

    def close(self) -> None:
        """Restore the footer."""
        self.is_open = False
        self.screen.remove_class("typing")
        self.screen.set_focus(None)
        self.screen.query_one("#message", Lines).show([])

    def on_input_changed(self) -> None:
        """Update the hint."""
        if self.is_open:
            self._show_hint()
            if self._on_change is not None:
                self._on_change(self.value)

    def on_input_submitted(self, event: Input.Submitted) -> None:
        """Submit the text."""
        event.stop()
        text = event.value
        self.close()
        if self._is_command and text.strip() and not holds_secret(text):
            self.history.append(text)
            del self.history[:-_HISTORY_MAX]
        try:
            self._callback(text)
        except InputError as error:
            self._show()
            self._refuse(str(error))

    def _refuse(self, why: str) -> None:
        self.screen.query_one("#message", Lines).show([graded(Grade.BAD, why, " ")])

    def _on_paste(self, event: events.Paste) -> None:
        # The handler of `Input` runs next, and would keep only the first line.
        event.text = event.text.strip("\r\n")
        if len(event.text.splitlines()) > 1:
            event.text = ""
            self._refuse("Not pasted: the text has several lines. Paste one at a time.")

    async def _on_key(self, event: events.Key) -> None:
        if event.key == "escape":
            self.close()
            if self._on_change is not None:
                self._on_change("")
        elif self._is_command and event.key == "tab":
            self._complete()
        elif self._is_command and event.key in {"up", "down"}:
            self._recall(-1 if event.key == "up" else 1)
        else:
            await super()._on_key(event)
            return
        event.stop()
        event.prevent_default()

    def _complete(self) -> None:
        """Insert the longest common prefix of the completions."""
        found = _completions(self.value)
        if not found:
            return
        typed = "" if self.value[-1:].isspace() else self.value.split(" ")[-1]
        common = commonprefix(found)  # noqa: RUF071 - these are words, not paths
        ending = " " if len(found) == 1 else ""
        self.value = self.value[: len(self.value) - len(typed)] + common + ending
        self.cursor_position = len(self.value)

    def _recall(self, by: int) -> None:
        self._history_index = max(0, min(self._history_index + by, len(self.history)))
        self.value = (
            self.history[self._history_index] if self._history_index < len(self.history) else ""
        )
        self.cursor_position = len(self.value)

    def _show_hint(self) -> None:
        self.screen.query_one("#message", Lines).show([self._hint_line()])

    def _hint_line(self) -> Text:
        if not self._is_command:
            return line((f"  {self._hint}", DIM))
        following = usage_hint(self.value)
        words = "  ".join(_completions(self.value))
        hint = f"  {following}  {words}" if following else f"  {words}"
        return line((fit(hint, self.app.size.width), DIM))
