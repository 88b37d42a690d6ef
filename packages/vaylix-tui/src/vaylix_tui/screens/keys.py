"""The keys screen: lists and filters keys, and follows the selected one."""

from __future__ import annotations

import asyncio
import time
from contextlib import aclosing, suppress
from functools import lru_cache
from typing import TYPE_CHECKING, ClassVar, Final

import vaylix_protocol as vtp
from vaylix_client.errors import ClientError
from vaylix_protocol.consul_keys import LOCK
from vaylix_tui.facts.listings import shown_key, shown_value, text_start
from vaylix_tui.facts.node import as_number
from vaylix_tui.facts.text import Grade, duration, number, size
from vaylix_tui.facts.user_input import InputError, parse_lifetime
from vaylix_tui.nodes import keys
from vaylix_tui.screens.acts import Action
from vaylix_tui.screens.audit import Query, open_records
from vaylix_tui.screens.key_forms import LIFETIME_HINT, edit_form, new_form
from vaylix_tui.screens.locks import LocksScreen
from vaylix_tui.screens.table import TableScreen
from vaylix_tui.screens.usage import DRAW_SECONDS, UsageScreen
from vaylix_tui.widgets.lines import DIM, KEY, line, wrapped
from vaylix_tui.widgets.rows import Column, Row

if TYPE_CHECKING:
    from collections.abc import Iterable

    from textual import events
    from textual.worker import Worker

    from vaylix_tui.facts.cluster import ClusterFacts
    from vaylix_tui.facts.node import NodeFacts
    from vaylix_tui.nodes.keys import KeyState


_FOUND_MAX: Final = 5000
# Larger values are shown with enter only.
_SHOWN_BYTES_MAX: Final = 64 * 1024
# Larger values, and lists that take more pages, are not read again at each poll.
_POLLED_BYTES_MAX: Final = 4096
_POLLED_PAGES_MAX: Final = 2
_TYPING_PAUSE_SECONDS: Final = 0.15
# A narrower screen shows only the revision of the selected key, below the table.
_REVISIONS_FROM_WIDTH: Final = 110


class KeysScreen(TableScreen):
    """A filter matches any part of a key; with a `*` it is a pattern of SCAN."""

    title_text = "Keys"
    acts: ClassVar = (
        Action("enter", "Value", "Show the whole value", "open", "read"),
        Action(
            "slash", "Filter", "Filter by a part of the key, or a pattern with *", "find", "read"
        ),
        Action("u", "Usage", "Show what takes the memory, as a tree", "usage", "read"),
        Action("n", "New", "Create a key", "new", "write", changes=True),
        Action("e", "Edit", "Edit the value", "edit", "write", changes=True),
        Action("t", "TTL", "Set the time to live of the key", "expire", "write", changes=True),
        Action("d", "Delete", "Delete the key", "delete", "write", changes=True),
        Action("D", "", "Delete all keys with a prefix", "delete_prefix", "write", changes=True),
        Action("w", "Who", "Show who has changed the key", "who", "admin"),
        Action("L", "Locks", "List the held locks", "locks", "read"),
        Action("c", "Copy", "Copy the value", "copy", "read"),
        Action("x", "Hex", "Toggle between hex and text", "hex", "read"),
    )
    columns: ClassVar = (
        Column("KEY", 24),
        Column("REVISION", 16, is_right=True, screen_width_min=_REVISIONS_FROM_WIDTH),
        Column("TTL", 8, is_right=True),
        Column("VALUE"),
    )

    def __init__(self) -> None:
        super().__init__()
        self._filter = ""
        self._is_pattern = False
        # The listed keys by the names of their rows, in order.
        self._found: dict[str, bytes] = {}
        # Only of the visible rows: all values together might not fit in memory.
        self._states: dict[bytes, KeyState] = {}
        self._as_hex = False
        self._is_short_scan = False
        self._shows_progress = False
        # Whether a long scan has ended, whose result is kept while dialogs open and close.
        self._keeps_list = False
        self._polled_at = 0.0
        self._reader: Worker[None] | None = None
        self._follower: Worker[None] | None = None
        self._followed: tuple[str, bytes] | None = None
        self._is_live = False
        self._read_keys: list[bytes] = []

    @property
    def node(self) -> NodeFacts | None:
        """The node that is read: the leader, whose values are never stale, if there is one."""
        return self.console.leader_node

    # The list

    def do_now(self) -> None:
        """List the keys, and read the visible ones again."""
        self._stop()
        self._keeps_list = False
        super().do_now()

    def _stop(self) -> None:
        """Cancel the scan and all reads."""
        for worker in (self._loader, self._reader, self._follower):
            if worker is not None:
                worker.cancel()
        self._loader = self._reader = self._follower = self._followed = None
        self._is_short_scan = self._shows_progress = self._is_live = False

    def on_screen_suspend(self) -> None:
        """Send nothing while another screen or a dialog is shown."""
        self._stop()
        self._keeps_list &= self in self.app.screen_stack

    def on_screen_resume(self, event: events.ScreenResume | None = None) -> None:
        """List the keys again, but repeat no long scan only because a dialog was closed."""
        if self._keeps_list and event is not None:
            # Textual would also call the handlers of the base classes.
            event.prevent_default()
            self.refresh_all()
            self._read_visible(bytes_max=None)

    async def load(self) -> None:
        """List the keys that match the filter."""
        if self.is_typing:
            await asyncio.sleep(_TYPING_PAUSE_SECONDS)
        await self._list(is_poll=False)

    async def _list(self, *, is_poll: bool) -> None:
        node, runner, text = self.node, self.console.runner, self._filter
        if node is None:
            return
        self._polled_at, self._is_short_scan = time.monotonic(), False
        found: set[bytes] = set()
        pages, draw_at = 0, 0.0
        patterns = [text] if self._is_pattern else self.console.fleet.rights.readable
        if text and not self._is_pattern:
            # A whole name needs no scan, which takes long among many keys.
            with suppress(ClientError):
                for name in (text.encode(), text.encode() + LOCK):
                    if await runner.run(node.address, vtp.Exists(name)) != vtp.Bool(value=True):
                        break
                    found.add(name)
        try:
            async with aclosing(keys.scan(runner, node, patterns)) as scan:
                async for page in scan:
                    found.update(self._matching(page))
                    pages += 1
                    if len(found) > _FOUND_MAX:
                        break
                    if pages > _POLLED_PAGES_MAX and time.monotonic() >= draw_at:
                        self._show_progress(node, found, pages)
                        draw_at = time.monotonic() + DRAW_SECONDS
        except ClientError as error:
            self._is_short_scan, self._shows_progress = is_poll, False
            # The last list stays: an empty one would look like a loss of data.
            self._show_keys(found | set(self._found.values()))
            self.rows.empty_text = "The keys cannot be listed; r tries again."
            self.caption(self._title, f"{node.name}: {error.message} ({error.code})")
            return
        self._keeps_list, self._shows_progress = self._shows_progress, False
        self._is_short_scan = not self._keeps_list
        self.read_at = time.time()
        self._show_keys(found, reads_again=not is_poll)
        more = ". There are more keys: / narrows the list" if len(found) > _FOUND_MAX else ""
        count = number(len(self._found))
        self.caption(self._title, f"{count} found at {node.name}{more}{self._limits(node)}")

    def _matching(self, names: Iterable[bytes]) -> list[bytes]:
        part = "" if self._is_pattern else self._filter.casefold()
        return [key for key in names if part in shown_key(key).casefold()]

    @property
    def _title(self) -> str:
        return self._filter or "All keys"

    def _limits(self, node: NodeFacts) -> str:
        """Say what is unavailable."""
        cluster = self.console.fleet.cluster
        if cluster.is_cluster and not cluster.has_leader:
            return ". No leader: values may be stale, and cannot be changed."
        if not keys.has_revisions(node) or any(
            each.revision is None for each in self._states.values()
        ):
            return ". No revisions here: no editing, no live view."
        return ""

    def _show_progress(self, node: NodeFacts, found: set[bytes], pages: int) -> None:
        self._shows_progress = True
        if not found <= set(self._found.values()):
            self._show_keys(found | set(self._found.values()))
        # INFO has no count on a data engine, where COUNT would scan the whole table.
        total = as_number(node.info.get("storage.key_count"))
        done = f", {min(99, 100 * pages * keys.PAGE_KEYS // total)} % searched" if total else ""
        self.caption(self._title, f"{number(len(found))} found so far{done}; esc stops")

    def _show_keys(self, found: set[bytes], *, reads_again: bool = False) -> None:
        exact = self._filter.encode()
        ordered = sorted(found, key=lambda key: (key != exact, key))[:_FOUND_MAX]
        self._found = {shown_key(key): key for key in ordered}
        self.rows.empty_text = "No key matches." if self._filter else "No keys; n creates one."
        self._draw()
        self._read_visible(bytes_max=None if reads_again else _POLLED_BYTES_MAX)

    def do_find(self) -> None:
        """Filter the keys while the user types."""
        hint = "any part of a key, or a pattern such as user:*"
        self.prompt.open("/", self._filter, self._find, hint=hint, on_change=self._find)

    def choose(self, pattern: str) -> None:
        """Filter by a pattern of SCAN, also before the screen is opened."""
        self._filter = "" if pattern == "*" else pattern
        self._is_pattern, self._found = bool(self._filter), {}
        if self.is_attached and self.is_active:
            self.do_now()

    def _find(self, text: str) -> None:
        if text == self._filter:
            return
        self._filter, self._is_pattern = text, "*" in text
        kept = [] if self._is_pattern else self._matching(self._found.values())
        self._found = {shown_key(key): key for key in kept}
        self.rows.empty_text = ""
        self._draw()
        self.caption(self._title, "searching")
        self.do_now()

    def do_back(self) -> None:
        """Stop a long scan, clear the filter, or go back."""
        if self._shows_progress:
            self._stop()
            self._keeps_list = True
            self.caption(self._title, f"{number(len(self._found))} found, stopped")
        elif self._filter:
            self._find("")
        else:
            super().do_back()

    # Values

    def show_facts(self, cluster: ClusterFacts) -> None:
        """Count the times to live down, and poll the list and the visible values."""
        fleet = self.console.fleet
        is_due = time.monotonic() - self._polled_at >= fleet.interval_seconds
        is_idle = all(each is None or each.is_finished for each in (self._loader, self._reader))
        if is_due and is_idle and self.is_active and cluster.answering and not fleet.paused_at:
            self._polled_at = time.monotonic()
            if self._is_short_scan:
                self._loader = self.console.work(self._list(is_poll=True))
            else:
                self._read_visible(bytes_max=_POLLED_BYTES_MAX)
        elif self.is_active and self._visible != self._read_keys:
            self._read_visible(bytes_max=-1)
        self._draw()

    def on_moved(self) -> None:
        """Show the value under the cursor, and read those that scrolled into view."""
        self._draw()
        self._read_visible(bytes_max=-1)

    @property
    def _visible(self) -> list[bytes]:
        return [self._found[name] for name in self.rows.in_sight if name in self._found]

    def _read_visible(self, *, bytes_max: int | None) -> None:
        """Read the visible keys that are unknown, and again those with up to `bytes_max`."""
        node, selected = self.node, self._found.get(self.rows.selected or "")
        if node is None or not node.answers:
            return
        self._read_keys = self._visible
        self._states = {key: self._states[key] for key in self._visible if key in self._states}
        wanted = [
            key
            for key in self._visible
            if bytes_max is None
            or key not in self._states
            or len(self._states[key].value or b"") <= bytes_max
            or (key == selected and bytes_max > 0 and not self._is_live)
        ]
        if wanted:
            if self._reader is not None:
                self._reader.cancel()
            self._reader = self.console.work(self._read(node, wanted))
        self._follow_selected(node, selected)

    async def _read(self, node: NodeFacts, wanted: list[bytes]) -> None:
        reads = (
            keys.read(self.console.runner, node, key, is_http_lock=self._is_http_lock(key))
            for key in wanted
        )
        for state in await asyncio.gather(*reads, return_exceptions=True):
            if isinstance(state, ClientError):
                self.console.say(f"{node.name}: {state.message} ({state.code})", Grade.BAD)
            elif isinstance(state, BaseException):
                raise state
            else:
                self._keep(state)
        self._draw()

    def _is_http_lock(self, key: bytes) -> bool:
        return shown_key(key + LOCK) in self._found

    def _keep(self, state: KeyState) -> None:
        """Store a state, unless the follower has delivered a newer one meanwhile."""
        known = self._states.get(state.key)
        if not (known and known.revision and state.revision and state.revision < known.revision):
            self._states[state.key] = state

    def _follow_selected(self, node: NodeFacts, key: bytes | None) -> None:
        wanted = (node.address, key) if key is not None and "wait" in node.extensions else None
        if wanted == self._followed:
            return
        if self._follower is not None:
            self._follower.cancel()
        self._followed, self._follower, self._is_live = wanted, None, False
        if wanted is not None:
            self._follower = self.console.work(self._follow(node, wanted[1]))

    async def _follow(self, node: NodeFacts, key: bytes) -> None:
        # After a failure the key is polled, and the next poll tries to follow it again.
        with suppress(ClientError):
            async for state in keys.follow(
                self.console.runner, node, key, is_http_lock=self._is_http_lock(key)
            ):
                self._is_live = True
                if not self.console.fleet.paused_at:
                    self._keep(state)
                    self._draw()
        self._followed, self._is_live = None, False

    # Drawing

    def _draw(self) -> None:
        if not self.has_parts:
            return
        longest = max(map(len, self._found), default=0)
        width = max(12, min(longest, self.app.size.width * 2 // 5))
        self.rows.columns = (Column("KEY", width), *self.columns[1:])
        self.rows.fill(self._row(name, key) for name, key in self._found.items())
        self._show_value()

    def _row(self, name: str, key: bytes) -> Row:
        state = self._states.get(key)
        if state is None:
            return _unread_row(name)
        if state.value is None:
            return Row(name, (name, "–", "–", "(deleted or expired)"))
        ttl = "–" if state.ttl_seconds is None else duration(state.ttl_seconds)
        return Row(name, (name, str(state.revision or "–"), ttl, _preview(state)))

    @property
    def _selected(self) -> KeyState | None:
        """The key under the cursor, if it has been read and exists."""
        state = self._states.get(self._found.get(self.rows.selected or "", b""))
        return None if state is None or state.value is None else state

    def _show_value(self) -> None:
        """Fill the pane below the table. Its height is fixed, so that the rows do not move."""
        state, (width, height) = self._selected, self.app.size
        lines = []
        if state is not None and state.value is not None:
            kind, texts = shown_value(
                state.content, as_hex=self._as_hex, bytes_max=_SHOWN_BYTES_MAX
            )
            ttl = state.ttl_seconds
            parts = [shown_key(state.key), size(len(state.value)), "hash" if state.fields else kind]
            parts.append("never expires" if ttl is None else f"expires in {duration(ttl)}")
            parts += ["live"] * self._is_live
            lines = [line((f"─ {' · '.join(parts)} ".ljust(width, "─"), KEY))]
            if state.holder is not None:
                lines += wrapped([line((f" held by {state.holder}", "bold"))], width)
            if state.revision and width < _REVISIONS_FROM_WIDTH:
                lines.append(line((f" revision {state.revision}", DIM)))
            lines += wrapped((line(f" {each[: width * height]}") for each in texts[:height]), width)
        self.detail([*lines, *[line()] * height][: height // 3])

    # Actions

    def do_open(self) -> None:
        """Show the whole value."""
        if (state := self._selected) is not None:
            self.console.read_value(shown_key(state.key), state.content, as_hex=self._as_hex)

    def do_usage(self) -> None:
        """Show the tree."""
        self.console.say("")
        self.app.switch_screen(UsageScreen(self.console.fleet.rights.first_prefix))

    def do_who(self) -> None:
        """Show the audit records of the selected key."""
        if (key := self.rows.selected) is not None:
            open_records(self.console, Query(key, is_key=True), back=self.title_text)

    def do_locks(self) -> None:
        """List the held locks."""
        self.console.say("")
        self.app.switch_screen(LocksScreen(self.console.fleet.rights.first_prefix))

    def do_hex(self) -> None:
        """Toggle between text and hex."""
        self._as_hex = not self._as_hex
        self._show_value()

    def do_copy(self) -> None:
        """Copy the value."""
        if (state := self._selected) is not None:
            self.console.copy(shown_key(state.content))

    def do_new(self) -> None:
        """Create a key."""
        self.app.push_screen(new_form(self.console))

    def do_edit(self) -> None:
        """Edit the value."""
        if (state := self._selected) is None:
            return
        try:
            self.app.push_screen(edit_form(self.console, state))
        except InputError as error:
            self.console.say(str(error), Grade.BAD)

    def do_expire(self) -> None:
        """Type the time to live."""
        if (state := self._selected) is None:
            return
        key, name = state.key, shown_key(state.key)

        def on_submit(text: str) -> None:
            seconds = parse_lifetime(text)
            if seconds is None:
                self.console.operations.change(vtp.Persist(key), f"Keep {name}")
            else:
                title = f"Expire {name} in {text.strip()}{' s' * text.strip().isdecimal()}"
                self.console.operations.change(vtp.Expire(key, seconds), title)

        self.prompt.open("lifetime ", "", on_submit, hint=LIFETIME_HINT)

    def do_delete(self) -> None:
        """Delete the key."""
        if (state := self._selected) is not None:
            self.console.operations.change(vtp.Del((state.key,)), f"Delete {shown_key(state.key)}")

    def do_delete_prefix(self) -> None:
        """Type a prefix to delete; that of the selected key is proposed."""
        name, hint = self.rows.selected or "", "The keys are counted first; * is a plain character."
        prefix = name[: max(name.rfind("/"), name.rfind(":")) + 1]
        self.prompt.open("delete prefix ", prefix, self.console.operations.delete_prefix, hint=hint)


# Each move of the cursor and each poll fills the table, of which only the visible rows are read.
@lru_cache(maxsize=_FOUND_MAX)
def _unread_row(name: str) -> Row:
    return Row(name, (name, "", "", "…"))


def _preview(state: KeyState) -> str:
    if state.holder is not None:
        return f"(lock) {state.holder}"
    if (text := text_start(state.content, 400)) is None:
        return f"0x{state.content[:200].hex()}"
    return f"(hash) {text}" if state.fields else text
