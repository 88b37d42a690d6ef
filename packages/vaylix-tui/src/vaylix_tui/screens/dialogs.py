"""Modal dialogs: confirmation, login, pager and command palette."""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar, Final

from rich.highlighter import Highlighter
from textual.containers import Vertical
from textual.content import Content
from textual.screen import ModalScreen
from textual.widgets import Input

from vaylix_tui.context import Live, present
from vaylix_tui.facts.text import Grade, in_ascii
from vaylix_tui.widgets.lines import DIM, HEAD, KEY, Lines, Paragraphs, graded, line, wrapped
from vaylix_tui.widgets.rows import Column, Row, Rows

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from rich.text import Text
    from textual import events
    from textual.app import ComposeResult

    from vaylix_tui.facts.danger import Consent


_PAUSE_SECONDS: Final = 0.3


class Box(Vertical):
    """The frame of a dialog."""

    def __init__(self, title: str, *, classes: str | None = None) -> None:
        super().__init__(id="dialog", classes=classes)
        self.show_title(title)

    def show_title(self, title: str) -> None:
        """Replace the title."""
        text = line(title).plain
        # Textual would parse a plain string as markup.
        self.border_title = Content(in_ascii(text) if Lines.is_ascii else text)


class Mask(Highlighter):
    """Draws a text as asterisks from the position that `start_of` returns, if any."""

    def __init__(self, start_of: Callable[[str], int | None]) -> None:
        self._start_of = start_of

    def highlight(self, text: Text) -> None:
        """Replace the secret part."""
        start = self._start_of(text.plain)
        if start is not None:
            text.plain = text.plain[:start].ljust(len(text.plain), "*")


class TextField(Input):
    """A borderless input field whose cursor does not blink."""

    def __init__(
        self,
        value: str = "",
        *,
        placeholder: str = "",
        password: bool = False,
        id: str | None = None,  # noqa: A002 - the name in Textual
    ) -> None:
        super().__init__(value, placeholder, id=id, compact=True)
        # The mask of Textual is not ASCII.
        self.highlighter = Mask(lambda _: 0) if password else None
        self.cursor_blink = False


class Confirm(ModalScreen[bool]):
    """Asks for confirmation: `y`, or a name that has to be typed. Enter alone does nothing.

    A `y` right after another key is ignored, as part of a text meant for another window.
    """

    _ESCAPE: ClassVar = line(("esc", KEY), "  cancel")

    def __init__(self, title: Live[str], lines: Live[Sequence[str]], consent: Consent) -> None:
        super().__init__()
        self._title = title
        self._lines = lines
        self._word = consent.word
        self._last_key_at = 0.0

    def compose(self) -> ComposeResult:
        """Return the widgets."""
        with Box(present(self._title)):
            yield Paragraphs(id="text")
            if self._word is not None:
                yield Paragraphs(id="instruction")
                yield TextField()
                yield Paragraphs(id="error")
            yield Lines(id="keys")

    def on_mount(self, event: events.Mount) -> None:
        """Show the text."""
        self._last_key_at = event.time
        self.refresh_all()
        if self._word is None:
            self.query_one("#keys", Lines).show([self._ESCAPE])
            self.set_timer(_PAUSE_SECONDS, lambda: self._offer("y"))
        else:
            instruction = line("type ", (self._word, HEAD), " to confirm")
            self.query_one("#instruction", Lines).show([instruction])
            self._offer("enter")

    def refresh_all(self) -> None:
        """Show the question for the present state of the cluster, once the widgets are there."""
        for box in self.query(Box):
            box.show_title(present(self._title))
        for text in self.query("#text").results(Lines):
            text.show([line(each) for each in present(self._lines)])

    def _offer(self, key: str) -> None:
        keys = line((key, KEY), "  confirm     ").append_text(self._ESCAPE)
        self.query_one("#keys", Lines).show([keys])

    def on_key(self, event: events.Key) -> None:
        """Confirm or cancel."""
        # Textual passes keys to the input field after this method.
        if event.key == "escape":
            event.stop()
            self.dismiss(result=False)
        elif self._word is None:
            event.stop()
            # The arrival counts, since a key may have waited behind others.
            now = max(event.time, self._last_key_at)
            is_deliberate, self._last_key_at = now - self._last_key_at >= _PAUSE_SECONDS, now
            if event.key == "y" and is_deliberate:
                self._accept()

    def _accept(self) -> None:
        self.dismiss(result=True)

    def on_input_submitted(self, event: Input.Submitted) -> None:
        """Compare the name; a wrong one changes nothing."""
        if event.value == self._word:
            self._accept()
        else:
            refusal = graded(Grade.BAD, f'"{event.value}" does not match. Nothing was changed.')
            self.query_one("#error", Lines).show([refusal])
            event.input.value = ""


class LoginDialog(ModalScreen["tuple[str, str] | None"]):
    """Asks for a name and a password."""

    def __init__(self, user: str, reason: str | None) -> None:
        super().__init__()
        self._user = user
        self._reason = reason

    def compose(self) -> ComposeResult:
        """Return the widgets."""
        with Box("Log in to all nodes"):
            yield Paragraphs(id="text")
            yield TextField(self._user, placeholder="user", id="user")
            yield TextField(placeholder="password", id="password", password=True)
            yield Lines(id="keys")

    def on_mount(self) -> None:
        """Focus the first empty field."""
        self.query_one("#text", Lines).show([line(self._reason or "User and password:")])
        keys = line(("enter", KEY), "  log in     ", ("esc", KEY), "  cancel")
        self.query_one("#keys", Lines).show([keys])
        self.query_one("#password" if self._user else "#user").focus()

    def on_key(self, event: events.Key) -> None:
        """Cancel on escape."""
        if event.key == "escape":
            event.stop()
            self.dismiss(None)

    def on_input_submitted(self, event: Input.Submitted) -> None:
        """Move to the password field, or submit."""
        if event.input.id == "user":
            self.query_one("#password").focus()
            return
        self.dismiss((self.query_one("#user", Input).value, event.value))


class Reader(ModalScreen[None]):
    """A pager."""

    def __init__(self, title: str, lines: Sequence[Text]) -> None:
        super().__init__()
        self._title = title
        self._source = lines
        self._lines = lines
        self._width = 0
        self._top = 0

    def compose(self) -> ComposeResult:
        """Return the widgets."""
        yield Lines(id="head")
        yield Lines(id="page")
        yield Lines(id="foot")

    def on_mount(self) -> None:
        """Show the beginning."""
        self.query_one("#head", Lines).show([line((f" {self._title}", HEAD))])
        self._show()

    def on_resize(self) -> None:
        """Show as much as fits now."""
        self.call_after_refresh(self._show)

    def on_key(self, event: events.Key) -> None:
        """Handle navigation keys and escape."""
        page = max(1, self.query_one("#page").size.height)
        moves = {"up": -1, "k": -1, "down": 1, "j": 1, "pageup": -page, "pagedown": page}
        moves |= {"space": page, "g": -len(self._lines), "G": len(self._lines)}
        by = moves.get(event.key, moves.get(event.character or ""))
        if by is not None:
            self._top = max(0, min(self._top + by, len(self._lines) - page))
            self._show()
        elif event.key in {"escape", "q", "enter", "question_mark"}:
            self.dismiss(None)
        event.stop()

    def _show(self) -> None:
        if not self.query("#page"):
            # It was closed in the meantime.
            return
        page = self.query_one("#page", Lines)
        if self._width != self.app.size.width:
            self._width = self.app.size.width
            self._lines = wrapped(self._source, self._width - 1)
        page.show(self._lines[self._top : self._top + max(1, page.size.height)])
        last = min(len(self._lines), self._top + page.size.height)
        where = f"   {self._top + 1} to {last} of {len(self._lines)} lines"
        keys = line(" ", ("esc", KEY), " Back  ", ("↓", KEY), " More", (where, DIM))
        self.query_one("#foot", Lines).show([keys])


class Choice(ModalScreen["str | None"]):
    """The command palette: searches actions by their description."""

    COLUMNS: ClassVar = (Column("KEY", 8), Column("ACTION"))

    def __init__(self, rows: Sequence[Row]) -> None:
        super().__init__()
        self._rows = rows

    def compose(self) -> ComposeResult:
        """Return the widgets."""
        with Box("Command palette", classes="wide"):
            yield TextField(placeholder="type to search")
            yield Rows(self.COLUMNS)

    def on_mount(self) -> None:
        """List all actions."""
        self.query_one(Rows).fill(self._rows)
        self.query_one(Input).focus()

    def on_input_changed(self, event: Input.Changed) -> None:
        """Filter the actions."""
        self.query_one(Rows).sift(event.value)

    def on_input_submitted(self) -> None:
        """Choose the action under the cursor."""
        self.dismiss(self.query_one(Rows).selected)

    def on_key(self, event: events.Key) -> None:
        """Handle navigation keys and escape."""
        if event.key == "escape":
            event.stop()
            self.dismiss(None)
        elif event.key in {"up", "down"}:
            event.stop()
            self.query_one(Rows).move(1 if event.key == "down" else -1)
