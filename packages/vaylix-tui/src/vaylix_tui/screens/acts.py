"""Key bindings: one table for the keyboard, the footer, the help and the palette."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from vaylix_tui.facts.rights import Rights


_SHOWN: Final = {
    "question_mark": "?",
    "slash": "/",
    "colon": ":",
    "plus": "+",
    "minus": "-",
    "escape": "esc",
}


@dataclass(frozen=True, slots=True)
class Action:
    """A key binding. It calls the screen's `do_<method>`; `does` is its help text.

    `label` is its text in the footer. With an empty label, it appears in the help but not there.

    `permission` is the server permission that the action needs. `changes` says that it changes
    something on the server, so that a read-only console does not offer it.
    """

    key: str
    label: str
    does: str
    method: str
    permission: str | None = None
    changes: bool = False

    @property
    def shown_key(self) -> str:
        """The key as it is printed on the keyboard."""
        return _SHOWN.get(self.key, self.key)

    def is_offered(self, rights: Rights) -> bool:
        """Whether the console offers the action to a user with these `rights`.

        If the console does not know the user's permissions, it assumes that `permission` is
        granted.
        """
        return rights.allow(self.permission, changes=self.changes)


COMMON: Final = (
    Action("slash", "Filter", "Filter rows by text; a leading ! inverts the filter", "filter"),
    Action("colon", "Command", "Run a command of the server; :help lists them", "command"),
    Action("question_mark", "Help", "Show the key bindings of this screen", "help"),
    Action("ctrl+p", "", "Open the command palette", "palette"),
    Action("escape", "", "Close, clear the filter, or go back to the cluster", "back"),
    Action("r", "", "Refresh now", "now"),
    Action("space", "", "Pause or resume polling", "pause"),
    Action("plus", "", "Poll less often", "slower"),
    Action("minus", "", "Poll more often", "faster"),
    Action("c", "", "Copy the row", "copy"),
    Action("l", "", "Log in as another user", "login"),
    Action("q", "Quit", "Quit", "quit"),
)
# Rows by which a key moves the cursor; pages are counted by the table.
MOVES: Final = {"up": -1, "k": -1, "down": 1, "j": 1, "g": -1_000_000, "G": 1_000_000}
