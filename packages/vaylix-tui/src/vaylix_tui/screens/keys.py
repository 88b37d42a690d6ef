"""Keys: one by its name, or all that match a pattern, with value and time to live."""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING, ClassVar, Final

import vaylix_protocol as vtp
from vaylix_client.errors import ClientError
from vaylix_tui.facts.listings import shown_key, shown_value
from vaylix_tui.facts.text import Grade, duration, number, size
from vaylix_tui.screens.acts import Action
from vaylix_tui.screens.table import TableScreen
from vaylix_tui.widgets.lines import KEY, line
from vaylix_tui.widgets.rows import Column, Row

if TYPE_CHECKING:
    from textual.worker import Worker

    from vaylix_tui.facts.node import NodeFacts

__all__ = ["KeysScreen"]

_FOUND_MAX: Final = 5000
_PAGE: Final = 1000
# Larger values are shown with enter only.
_SHOWN_BYTES_MAX: Final = 64 * 1024
_PROGRESS_WIDTH: Final = 20


class KeysScreen(TableScreen):
    """`/` accepts a key, which is read directly, or a pattern with `*`, which scans all keys."""

    title_text = "Keys"
    acts: ClassVar = (
        Action("enter", "Value", "Show the whole value", "open", "read"),
        Action(
            "slash", "Find", "Read a key, or find all that match a pattern with *", "find", "read"
        ),
        Action("c", "Copy", "Copy the value", "copy", "read"),
        Action("x", "Hex", "Toggle between hex and text", "hex", "read"),
        Action("e", "Expire", "Set the time to live of the key", "expire", "write", changes=True),
        Action("d", "Delete", "Delete the key", "delete", "write", changes=True),
    )
    columns: ClassVar = (Column("KEY", 30), Column("TTL", 8, is_right=True), Column("VALUE"))

    def __init__(self) -> None:
        super().__init__()
        self._found: list[bytes] = []
        self._values: dict[bytes, tuple[int, bytes | None]] = {}
        self._pattern = ""
        self._as_hex = False
        self._scan: Worker[None] | None = None

    async def load(self) -> None:
        """Show a usage hint, or reload the visible values."""
        if self._pattern:
            self._values.clear()
            self.read_at = time.time()
            await self._read_visible()
        else:
            self.caption("/ reads a key by its name", "With a * it finds all keys that match.")

    def do_find(self) -> None:
        """Type a name or a pattern."""
        self.prompt.open("/", self._pattern, self._find, hint="a key, or a pattern with *")

    def _find(self, text: str) -> None:
        self._stop()
        self._pattern = text
        self._found, self._values = [], {}
        self.read_at = time.time() if text else None
        if not text:
            self.rows.fill(())
            self.detail([])
            self.console.work(self.load())
        elif "*" in text:
            self._scan = self.console.work(self._scan_keys(text))
        else:
            self._found = [text.encode()]
            self.console.work(self._read_visible())

    def _stop(self) -> bool:
        """Cancel the scan; return whether one was running."""
        scan, self._scan = self._scan, None
        if scan is None or scan.is_finished:
            return False
        scan.cancel()
        return True

    def do_back(self) -> None:
        """Stop the scan, clear the list, or go back."""
        if self._stop():
            self.caption(self._pattern, f"{number(len(self._found))} found, stopped")
        elif self._pattern:
            self._find("")
        else:
            super().do_back()

    @property
    def _target(self) -> NodeFacts | None:
        """The node that is read: the leader, whose values are never stale."""
        return self.console.leader_node

    async def _scan_keys(self, pattern: str) -> None:
        node = self._target
        if node is None:
            return
        runner, cursor, scanned = self.console.runner, 0, 0
        try:
            total = await runner.run(node.address, vtp.DbSize())
            count = total.value if isinstance(total, vtp.CountReply) else 0
            while True:
                page = await runner.run(node.address, vtp.Scan(cursor, pattern, _PAGE))
                if not isinstance(page, vtp.ScanPage):
                    message = page.message if isinstance(page, vtp.ErrorReply) else ""
                    self.caption(pattern, message)
                    return
                self._found += page.keys
                cursor, scanned = page.cursor, min(count, scanned + _PAGE)
                if cursor == 0 or len(self._found) >= _FOUND_MAX:
                    break
                self._show_progress(pattern, scanned, count)
                self._show_rows()
        except ClientError as error:
            self.caption(pattern, error.message)
            return
        self._found = sorted(set(self._found))[:_FOUND_MAX]
        more = ", and there are more" if cursor else ""
        self.caption(pattern, f"{number(len(self._found))} found at {node.name}{more}")
        await self._read_visible()

    def _show_progress(self, pattern: str, scanned: int, count: int) -> None:
        if not count:
            # A data engine does not count its keys.
            self.caption(pattern, f"{number(len(self._found))} found   esc stops")
            return
        done = round(_PROGRESS_WIDTH * scanned / count)
        bar = "█" * done + "░" * (_PROGRESS_WIDTH - done)
        found = f"{number(len(self._found))} found · {bar}"
        self.caption(pattern, f"{found} {number(scanned)} of {number(count)} keys   esc stops")

    async def _read_visible(self) -> None:
        """Read the values of the visible rows."""
        node = self._target
        self._show_rows()
        wanted = [key for key in self._visible_keys() if key not in self._values]
        if node is None:
            return
        try:
            answers = await asyncio.gather(*(self._read(node, key) for key in wanted))
        except ClientError as error:
            self.caption(self._pattern, error.message)
            return
        found = self._values | dict(zip(wanted, answers, strict=True))
        # Drop the values that are not visible: together they might not fit in memory.
        self._values = {key: found[key] for key in self._visible_keys() if key in found}
        if "*" not in self._pattern:
            is_there = self._values.get(self._pattern.encode(), (-2, None))[1] is not None
            self.caption(self._pattern, f"{'read' if is_there else 'no such key'} at {node.name}")
        self._show_rows()

    async def _read(self, node: NodeFacts, key: bytes) -> tuple[int, bytes | None]:
        """Return TTL and value; `None` for what cannot be read."""
        runner = self.console.runner
        value, ttl = await asyncio.gather(
            runner.run(node.address, vtp.Get(key)), runner.run(node.address, vtp.Ttl(key))
        )
        if isinstance(value, vtp.ErrorReply):
            self.console.say(f"{value.message} ({value.code})", Grade.BAD)
        seconds = ttl.value if isinstance(ttl, vtp.Integer) else -2
        return seconds, value.data if isinstance(value, vtp.Value) else None

    def _visible_keys(self) -> list[bytes]:
        keys = {shown_key(key): key for key in self._found}
        return [keys[name] for name in self.rows.in_sight if name in keys]

    def _show_rows(self) -> None:
        self.rows.empty_text = "No keys."
        self.rows.fill(self._row(key) for key in self._found)
        self._show_value()

    def _row(self, key: bytes) -> Row:
        name = shown_key(key)
        if key not in self._values:
            return Row(name, (name, "", "…"))
        ttl, value = self._values[key]
        if value is None:
            return Row(name, (name, "–", "–"))
        return Row(name, (name, _ttl(ttl), shown_key(value[:400])))

    @property
    def _selected(self) -> tuple[bytes, int, bytes] | None:
        """Key, TTL and value of the selected row."""
        for key in self._visible_keys():
            if shown_key(key) == self.rows.selected and key in self._values:
                ttl, value = self._values[key]
                return None if value is None else (key, ttl, value)
        return None

    def on_moved(self) -> None:
        """Show the value under the cursor, and read those that scrolled into view."""
        self._show_value()
        if any(key not in self._values for key in self._visible_keys()):
            self.console.work(self._read_visible())

    def _show_value(self) -> None:
        if self._selected is None:
            self.detail([])
            return
        key, ttl, value = self._selected
        kind, lines = shown_value(value[:_SHOWN_BYTES_MAX], as_hex=self._as_hex)
        expires = "never expires" if ttl < 0 else f"expires in {duration(ttl)}"
        head = f"─ {shown_key(key)} · {size(len(value))} · {kind} · {expires} "
        width = self.app.size.width
        self.detail(
            [line((head.ljust(width, "─"), KEY)), *(line(f" {each}") for each in lines[:40])]
        )

    def do_open(self) -> None:
        """Show the whole value."""
        if self._selected is not None:
            key, _, value = self._selected
            self.console.read_value(shown_key(key), value, as_hex=self._as_hex)

    def do_hex(self) -> None:
        """Toggle between text and hex."""
        self._as_hex = not self._as_hex
        self._show_value()

    def do_copy(self) -> None:
        """Copy the value."""
        if self._selected is not None:
            self.console.copy(shown_key(self._selected[2]))

    def do_expire(self) -> None:
        """Type the time to live."""
        if self._selected is None:
            return
        key = self._selected[0]

        def on_submit(text: str) -> None:
            if text.isdecimal():
                expiry = vtp.Expire(key, int(text))
                self.console.work(self._change(expiry, f"Expire {shown_key(key)} in {text} s"))

        self.prompt.open("seconds ", "", on_submit, hint="the time to live of the key")

    def do_delete(self) -> None:
        """Delete the key."""
        if self._selected is not None:
            key = self._selected[0]
            self.console.work(self._change(vtp.Del((key,)), f"Delete {shown_key(key)}"))

    async def _change(self, command: vtp.Command, title: str) -> None:
        node = self._target
        if node is None:
            return
        lines = [f"In {self.console.settings.name}. This cannot be undone."]
        if await self.console.operations.carry_out(node, command, title, lines) is not None:
            self.console.report(f"{title.lower()}: done, by {self.console.user}", Grade.GOOD)


def _ttl(seconds: int) -> str:
    return "–" if seconds < 0 else duration(seconds)
