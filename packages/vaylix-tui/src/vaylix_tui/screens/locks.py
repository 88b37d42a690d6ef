"""The held locks of all ports."""

from __future__ import annotations

import time
from functools import partial
from typing import ClassVar, Final

from vaylix_client.errors import ClientError
from vaylix_client.internal.locks import LockList, find_lock, list_locks
from vaylix_client.tools import run
from vaylix_tui.facts.text import number
from vaylix_tui.screens.acts import Action
from vaylix_tui.screens.table import TableScreen
from vaylix_tui.widgets.rows import Column, Row

# A search reads the values, so a longer one is not repeated at each poll.
_POLLED_KEYS_MAX: Final = 200


class LocksScreen(TableScreen):
    """Lists the locks below a prefix, or shows one lock."""

    title_text = "Keys"
    acts: ClassVar = (
        Action("enter", "Details", "Show the whole name and holder", "open"),
        Action("slash", "Prefix", "Type a prefix to search", "find"),
        Action("escape", "Back", "Go back to the keys", "back"),
    )
    columns: ClassVar = (Column("LOCK", 24), Column("HOLDER"))

    def __init__(self, text: str, *, is_prefix: bool = True) -> None:
        super().__init__()
        self._text = text
        self._is_prefix = is_prefix

    def on_screen_suspend(self) -> None:
        """Stop the search."""
        self._cancel_load()

    def do_now(self) -> None:
        """Search again."""
        self._cancel_load()
        self.caption("Searching for locks")
        super().do_now()

    async def load(self) -> None:
        """Ask the leader for the locks."""
        if (node := self.console.leader_node) is None:
            return
        ask, self._is_polled = partial(self.console.runner.ask, node.address), False
        try:
            if self._is_prefix:
                found = await run(list_locks(self._text), ask)
            else:
                lock = await run(find_lock(self._text), ask)
                found = LockList([lock] if lock else [], 1, "")
        except ClientError as error:
            why = f"{node.name}: {error.message} ({error.code})\n{error.hint}"
            self.caption("The locks cannot be listed; r tries again", why)
            return
        self.read_at, self._is_polled = time.time(), found.searched_keys <= _POLLED_KEYS_MAX
        self.rows.fill(Row(lock.name, (lock.name, str(lock))) for lock in found.locks)
        title = f"Held locks named {self._text}{'*' * self._is_prefix}: {number(len(found.locks))}"
        self.caption(title, (found.note + " r refreshes." * (not self._is_polled)).strip())

    def do_open(self) -> None:
        """Show the selected row in full."""
        if row := self.rows.row:
            self.console.read("Lock", "\n".join(map(str, row.cells)))

    def do_find(self) -> None:
        """Type a prefix."""
        self.prompt.open(
            "prefix ", self._text, lambda text: self.app.switch_screen(LocksScreen(text))
        )

    def do_back(self) -> None:
        """Return to the list of keys."""
        self.console.open_tab_by_title(self.title_text)
