"""Lines of styled text, drawn as they are. Every other widget that shows text is one of these.

Styles name the sixteen colours of the terminal, which its user has chosen to be legible.
"""

from __future__ import annotations

import re
from itertools import zip_longest
from typing import TYPE_CHECKING, ClassVar, Final

from rich.cells import chop_cells
from rich.segment import Segment
from rich.text import Text
from textual.filter import LineFilter
from textual.strip import Strip
from textual.widget import Widget

from vaylix_protocol.grammar import escape_controls
from vaylix_tui.facts.text import Grade, in_ascii

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from textual.color import Color
    from textual.geometry import Size


GRADES: Final = {
    Grade.GOOD: "green",
    Grade.NOTE: "cyan",
    Grade.WARNING: "yellow",
    Grade.BAD: "red",
}
HEAD: Final = "bold"
DIM: Final = "dim"
KEY: Final = "bold magenta"
BAR: Final = "cyan"
SELECTED: Final = "reverse"
# What a line begins with that its continuation is indented by: spaces, a time, a sign, a number.
_LEAD: Final = re.compile(r" *(?:\d\d:\d\d:\d\d )?(?:[●○▲×] |\d\. )?")


def line(*parts: str | tuple[str, str]) -> Text:
    """Return a line from texts, some with a style. Control characters are escaped."""
    text = Text(no_wrap=True, end="")
    for part in parts:
        content, style = (part, "") if isinstance(part, str) else part
        text.append(escape_controls(content), style)
    return text


class WithoutControls(LineFilter):
    """Keeps control characters off the terminal where they are not escaped, as in an editor."""

    def apply(self, segments: list[Segment], background: Color) -> list[Segment]:  # noqa: ARG002
        """Drop them. They have no width, so all other characters stay in their columns."""
        return [
            each
            if each.text.isprintable()
            else each._replace(text="".join(c for c in each.text if escape_controls(c) == c))
            for each in segments
        ]


def graded(grade: Grade, text: str, indent: str = "") -> Text:
    """Return a message behind the symbol of its severity."""
    return line(indent, (grade.sign, GRADES[grade]), f" {text}")


def wrapped(lines: Iterable[Text], width: int) -> list[Text]:
    """Break lines at spaces, or within long words, so that nothing is cut off."""
    return [part for text in lines for part in _wrap(text, max(4, width))]


def _wrap(text: Text, width: int) -> list[Text]:
    if text.cell_len <= width:
        return [text]
    plain = text.plain
    lead = _LEAD.match(plain)
    indent = min(lead.end() if lead else 0, width // 2)
    offsets, start = [], indent
    while True:
        end = start + len(chop_cells(plain[start : start + width], width - indent)[0])
        if end >= len(plain):
            break
        space = plain.rfind(" ", start + 1, end + 1)
        start = end if space < 0 else space + 1
        if start >= len(plain):
            break
        offsets.append(start)
    first, *others = text.divide(offsets)
    parts = [first, *(line(" " * indent).append_text(each) for each in others)]
    for part in parts:
        part.rstrip()
    return parts


def padded(text: Text, width: int) -> Text:
    """Return a line that is exactly `width` columns wide."""
    text = text.copy()
    text.truncate(width, overflow="ellipsis", pad=True)
    return text


def beside(left: Sequence[Text], right: Sequence[Text], width: int) -> list[Text]:
    """Return two blocks in one; the left one gets `width` columns."""
    rows = zip_longest(left, right, fillvalue=Text())
    return [Text.assemble(padded(one, width), other, end="", no_wrap=True) for one, other in rows]


class Lines(Widget):
    """Shows lines, as many as fit. Equal lines are not drawn again."""

    ALLOW_SELECT = False
    DEFAULT_CSS = "Lines { height: 1; }"
    # Whether the terminal cannot show more than ASCII. Decided once, before the first widget.
    is_ascii: ClassVar[bool] = False

    def __init__(self, *, id: str | None = None, classes: str | None = None) -> None:  # noqa: A002
        super().__init__(id=id, classes=classes)
        self._lines: list[Text] = []

    def show(self, lines: Iterable[Text]) -> None:
        """Replace the lines."""
        new = list(lines)
        if new != self._lines:
            self._lines = new
            self.refresh()

    @property
    def text(self) -> str:
        """What is shown, without styles."""
        return "\n".join(each.plain.rstrip() for each in self._lines)

    def content_line(self, y: int) -> Text:
        """Return the text of a line."""
        return self._lines[y] if y < len(self._lines) else Text()

    def render_line(self, y: int) -> Strip:
        """Draw a line, as wide as the widget."""
        width = self.size.width
        text = padded(self.content_line(y), width)
        segments = [each for each in text.render(self.app.console) if each.text]
        if self.is_ascii:
            segments = [Segment(in_ascii(each.text), each.style) for each in segments]
        return Strip(segments).adjust_cell_length(width)


class Paragraphs(Lines):
    """Lines that wrap. The widget is as high as they need."""

    DEFAULT_CSS = "Paragraphs { height: auto; }"

    def __init__(self, *, id: str | None = None) -> None:  # noqa: A002
        super().__init__(id=id)
        self._wrapped: tuple[int, list[Text]] | None = None

    def show(self, lines: Iterable[Text]) -> None:
        """Replace the lines."""
        new = list(lines)
        if new != self._lines:
            self._lines, self._wrapped = new, None
            # A new layout sends the whole screen to the terminal.
            self.refresh(layout=len(self._at(self.size.width)) != self.size.height)

    def get_content_height(self, container: Size, viewport: Size, width: int) -> int:  # noqa: ARG002
        """Return the number of lines at this width."""
        return len(self._at(width))

    def content_line(self, y: int) -> Text:
        """Return the text of a line."""
        lines = self._at(self.size.width)
        return lines[y] if y < len(lines) else Text()

    def _at(self, width: int) -> list[Text]:
        if self._wrapped is None or self._wrapped[0] != width:
            self._wrapped = (width, wrapped(self._lines, width))
        return self._wrapped[1]
