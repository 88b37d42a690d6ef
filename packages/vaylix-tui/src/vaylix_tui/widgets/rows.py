"""A table with a cursor, for any number of rows: only the visible ones are drawn."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from rich.text import Text

from vaylix_tui.facts.text import fit_distinct
from vaylix_tui.widgets.lines import DIM, HEAD, SELECTED, Lines, line

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from textual import events


SPACING: Final = 2


@dataclass(frozen=True, slots=True)
class Column:
    """A table column. Widths are in characters; without a `width`, it fills the remaining space.

    Columns that do not fit are dropped from the right. A column is also hidden while the table is
    narrower than its `screen_width_min`. With `is_identifier` and a width, long texts are shortened
    so that they stay distinct; that is meant for a few values, such as the names of nodes.
    """

    title: str
    width: int | None = None
    is_right: bool = False
    screen_width_min: int = 0
    is_identifier: bool = False


@dataclass(frozen=True, slots=True)
class Row:
    """A table row. When the rows are replaced, the cursor stays on the row with the same `key`.

    A cell is a text, or a pair of a text and its style.
    """

    key: str
    cells: tuple[str | tuple[str, str], ...]

    @property
    def text(self) -> str:
        """The text of all cells, which the user's row filter searches."""
        return " ".join(cell if isinstance(cell, str) else cell[0] for cell in self.cells)


class Rows(Lines):
    """Shows rows below a header. The cursor stays on its row when others come and go."""

    DEFAULT_CSS = "Rows { height: 1fr; }"

    def __init__(self, columns: Sequence[Column], *, id: str | None = None) -> None:  # noqa: A002
        super().__init__(id=id)
        self._columns = tuple(columns)
        self.filter = ""
        self._all: tuple[Row, ...] = ()
        self._rows: tuple[Row, ...] = ()
        # The short forms of identifiers, by the index of their column.
        self._short: dict[int, dict[str, str]] = {}
        self._cursor = 0
        self._top = 0
        self._is_chosen = False
        # The selected row that the user knows of. `fill` may put another one under the cursor.
        self._known: str | None = None
        self._empty_text = ""
        self.has_cursor = True

    @property
    def columns(self) -> tuple[Column, ...]:
        """The columns; setting others redraws the table."""
        return self._columns

    @columns.setter
    def columns(self, columns: Sequence[Column]) -> None:
        if tuple(columns) != self._columns:
            self._columns = tuple(columns)
            self._shorten_identifiers()
            self.refresh()

    @property
    def empty_text(self) -> str:
        """What is shown in place of rows; setting another text redraws the table."""
        return self._empty_text

    @empty_text.setter
    def empty_text(self, text: str) -> None:
        if text != self._empty_text:
            self._empty_text = text
            self.refresh()

    @property
    def passing(self) -> list[str]:
        """The keys of the rows that pass the filter."""
        return [row.key for row in self._rows]

    @property
    def selected(self) -> str | None:
        """The key of the row under the cursor."""
        return self._rows[self._cursor].key if self._rows else None

    @property
    def in_sight(self) -> list[str]:
        """The keys of the rows that are drawn."""
        return [row.key for row in self._rows[self._top : self._top + self.page]]

    @property
    def row(self) -> Row | None:
        """The row under the cursor."""
        return self._rows[self._cursor] if self._rows else None

    @property
    def count(self) -> int:
        """How many rows pass the filter."""
        return len(self._rows)

    @property
    def text(self) -> str:
        """What is shown, without styles."""
        return "\n".join(self.content_line(y).plain.rstrip() for y in range(self.size.height))

    def fill(self, rows: Iterable[Row]) -> None:
        """Replace all rows."""
        new = tuple(rows)
        if new != self._all:
            self._all = new
            self._shorten_identifiers()
            self._apply_filter()
            if self._known is None or not new:
                self._known = self.selected

    def sift(self, words: str) -> None:
        """Show only the rows that contain this text; a leading `!` inverts the filter."""
        self.filter = words
        self._apply_filter()
        self._known = self.selected

    def move(self, by: int) -> None:
        """Move the cursor."""
        self._is_chosen = True
        self._cursor = max(0, min(self._cursor + by, len(self._rows) - 1))
        self._known = self.selected
        self._scroll()

    def accept_selection(self) -> bool:
        """Return false, once, if `fill` has put another row under the cursor; stay on that row."""
        known = self._known
        self.move(0)
        return known == self.selected

    @property
    def page(self) -> int:
        """How many rows fit."""
        return max(1, self.size.height - 1)

    def content_line(self, y: int) -> Text:
        """Return the header or a row."""
        widths = self._widths()
        if y == 0:
            titles = [column.title for column in self.columns]
            return self._format(titles, widths, HEAD)
        position = self._top + y - 1
        if position >= len(self._rows):
            return line((f" {self.empty_text}", DIM)) if y == 1 and not self._rows else Text()
        cells = [self._shown(index, cell) for index, cell in enumerate(self._rows[position].cells)]
        is_selected = self.has_cursor and position == self._cursor
        return self._format(cells, widths, SELECTED if is_selected else "")

    def on_click(self, event: events.Click) -> None:
        """Move the cursor to the clicked row, if the mouse is captured."""
        if 0 < event.y <= len(self._rows) - self._top:
            self.move(self._top + event.y - 1 - self._cursor)

    def on_resize(self) -> None:
        """Keep the cursor visible."""
        self._scroll()

    def _shorten_identifiers(self) -> None:
        self._short = {}
        for index, column in enumerate(self._columns):
            if column.is_identifier and column.width:
                cells = {cell for row in self._all for cell in row.cells[index : index + 1]}
                names = [cell for cell in cells if isinstance(cell, str)]
                self._short[index] = fit_distinct(names, column.width)

    def _shown(self, index: int, cell: str | tuple[str, str]) -> str | tuple[str, str]:
        return self._short.get(index, {}).get(cell, cell) if isinstance(cell, str) else cell

    def _apply_filter(self) -> None:
        # The cursor stays on the first row until the user moves it.
        key = self.selected if self._is_chosen else None
        is_inverse = self.filter.startswith("!")
        wanted = self.filter.removeprefix("!").casefold()
        self._rows = tuple(
            row
            for row in self._all
            if not wanted or (wanted in row.text.casefold()) is not is_inverse
        )
        found = (index for index, row in enumerate(self._rows) if row.key == key)
        self._cursor = next(found, min(self._cursor, max(0, len(self._rows) - 1)))
        self._scroll()

    def _scroll(self) -> None:
        last_top = max(0, len(self._rows) - self.page)
        self._top = max(min(self._top, self._cursor, last_top), self._cursor - self.page + 1, 0)
        self.refresh()

    def _widths(self) -> list[int]:
        """Return the width of each column that fits."""
        left = self.size.width - 1
        widths: list[int] = []
        for column in self.columns:
            wanted = column.width or 10
            if self.size.width < column.screen_width_min:
                widths.append(0)
                continue
            if widths and wanted > left:
                break
            widths.append(min(wanted, left))
            left -= wanted + SPACING
        for index, column in enumerate(self.columns[: len(widths)]):
            if column.width is None:
                widths[index] += max(0, left + SPACING - 1)
        return widths

    def _format(
        self, cells: Sequence[str | tuple[str, str]], widths: Sequence[int], style: str
    ) -> Text:
        text = line()
        for cell, column, width in zip(cells, self.columns, widths, strict=False):
            if not width:
                continue
            text.append(" " * (SPACING if text else 1))
            part = line(cell)
            if style == SELECTED:
                # Colours of a line in reverse would be backgrounds.
                part = line(part.plain)
            part.truncate(width, overflow="ellipsis")
            if column.is_right:
                part.pad_left(width - part.cell_len)
            else:
                part.pad_right(width - part.cell_len)
            text.append_text(part)
        if style:
            text.pad_right(max(0, self.size.width - text.cell_len))
            text.stylize(style)
        return text
