"""Keys and what they do: one table for the keyboard, the last line, the help and the palette."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from vaylix_tui.facts.rights import Rights

__all__ = ["COMMON", "MOVES", "Act"]

_SHOWN: Final = {
    "question_mark": "?",
    "slash": "/",
    "colon": ":",
    "plus": "+",
    "minus": "-",
    "escape": "esc",
}


@dataclass(frozen=True, slots=True)
class Act:
    """What a key does: `method` is that of the screen, without its `do_`.

    One without a label is missing in the last line, but not in the help.
    """

    key: str
    label: str
    does: str
    method: str
    permission: str | None = None
    changes: bool = False

    @property
    def shown_key(self) -> str:
        """The key as it stands on the keyboard."""
        return _SHOWN.get(self.key, self.key)

    def is_offered(self, rights: Rights) -> bool:
        """Whether the user may do it, as far as is known."""
        return rights.allow(self.permission, changes=self.changes)


COMMON: Final = (
    Act("slash", "Filter", "Filter rows by text; a leading ! inverts the filter", "filter"),
    Act("colon", "Command", "Run any command of vaylix-client", "command"),
    Act("question_mark", "Help", "Show the key bindings of this screen", "help"),
    Act("ctrl+p", "", "Open the command palette", "palette"),
    Act("escape", "", "Close, clear the filter, or go back to the cluster", "back"),
    Act("r", "", "Refresh now", "now"),
    Act("space", "", "Pause or resume polling", "pause"),
    Act("plus", "", "Poll less often", "slower"),
    Act("minus", "", "Poll more often", "faster"),
    Act("c", "", "Copy the row", "copy"),
    Act("l", "", "Log in as another user", "login"),
    Act("q", "Quit", "Quit", "quit"),
)
# Rows by which a key moves the cursor; pages are counted by the table.
MOVES: Final = {"up": -1, "k": -1, "down": 1, "j": 1, "g": -1_000_000, "G": 1_000_000}
