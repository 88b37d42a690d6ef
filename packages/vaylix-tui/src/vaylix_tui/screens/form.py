"""A dialog with labelled fields, which stays open until its input is accepted."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, cast

from textual.containers import Horizontal
from textual.screen import ModalScreen
from textual.widgets import Input

from vaylix_tui.facts.text import Grade
from vaylix_tui.facts.user_input import InputError
from vaylix_tui.screens.dialogs import Box, TextField
from vaylix_tui.widgets.lines import DIM, GRADES, KEY, Lines, Paragraphs, line

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from textual import events
    from textual.app import ComposeResult
    from textual.widget import Widget
    from textual.widgets import TextArea

    from vaylix_tui.context import ConsoleContext


@dataclass(frozen=True, slots=True)
class Field:
    """A field of a form; `hint` is shown while it has the focus."""

    label: str
    value: str = ""
    hint: str = ""
    is_secret: bool = False
    is_multiline: bool = False


class Form(ModalScreen[None]):
    """Calls `submit` with the text of each field, and closes if that returns true.

    An `InputError` is shown below the fields, which keep their text.
    """

    def __init__(
        self, title: str, fields: Sequence[Field], submit: Callable[..., Awaitable[bool]]
    ) -> None:
        super().__init__()
        self._title = title
        self._fields = fields
        self._submit = submit
        self._inputs: list[Input | TextArea] = []
        self._is_submitting = False

    def compose(self) -> ComposeResult:
        """Return the widgets."""
        has_editor = any(field.is_multiline for field in self._fields)
        width = max(len(field.label) for field in self._fields) + 2
        with Box(self._title, classes="editor" if has_editor else None):
            for field in self._fields:
                label = Lines()
                label.styles.width = width
                label.show([line((field.label, "bold"))])
                self._inputs.append(_input_for(field))
                with Horizontal(classes="multiline" if field.is_multiline else "field"):
                    yield label
                    yield self._inputs[-1]
            yield Paragraphs(id="hint")
            yield Paragraphs(id="error")
            keys = Lines(id="keys")
            save = ("ctrl+s", "save") if has_editor else ("enter", "next, or submit")
            hints = [save, *[("tab", "next field")] * (len(self._fields) > 1), ("esc", "cancel")]
            keys.show([line("    ").join(line((key, KEY), f"  {does}") for key, does in hints)])
            yield keys

    def on_mount(self) -> None:
        """Focus the first empty field."""
        pairs = zip(self._inputs, self._fields, strict=True)
        next((widget for widget, field in pairs if not field.value), self._inputs[0]).focus()

    def on_descendant_focus(self, event: events.DescendantFocus) -> None:
        """Show the hint of the field."""
        hint = self._fields[self._position(event.widget)].hint
        self.query_one("#hint", Paragraphs).show([line((hint, DIM))] if hint else [])

    def _position(self, widget: Widget) -> int:
        return next(index for index, each in enumerate(self._inputs) if each is widget)

    def on_key(self, event: events.Key) -> None:
        """Submit or cancel."""
        if event.key == "escape":
            event.stop()
            self.dismiss(None)
        elif event.key == "ctrl+s":
            event.stop()
            self._start()

    def on_input_submitted(self, event: Input.Submitted) -> None:
        """Move to the next field, or submit after the last."""
        if event.input is self._inputs[-1]:
            self._start()
        else:
            self.set_focus(self._inputs[self._position(event.input) + 1])

    def _start(self) -> None:
        if not self._is_submitting:
            self._is_submitting = True
            cast("ConsoleContext", self.app).work(self._run())

    async def _run(self) -> None:
        texts = [each.value if isinstance(each, Input) else each.text for each in self._inputs]
        errors = self.query_one("#error", Paragraphs)
        errors.show([])
        try:
            if await self._submit(*texts) and self.is_active:
                self.dismiss(None)
        except InputError as error:
            first, *others = str(error).split("\n")
            headline = line((f"{Grade.BAD.sign} {first}", GRADES[Grade.BAD]))
            errors.show([headline, *(line(f"  {each}") for each in others)])
        finally:
            self._is_submitting = False


def _input_for(field: Field) -> Input | TextArea:
    if not field.is_multiline:
        return TextField(field.value, password=field.is_secret)
    # Imported late: it takes time and memory that watching a cluster does not need.
    from textual.widgets import TextArea  # noqa: PLC0415

    editor = TextArea(field.value, compact=True, highlight_cursor_line=False)
    editor.cursor_blink = False
    return editor
