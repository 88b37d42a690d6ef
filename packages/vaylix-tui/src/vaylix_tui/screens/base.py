"""The base of all screens: header, status line, footer and prompt."""

from __future__ import annotations

import time
from abc import abstractmethod
from typing import TYPE_CHECKING, ClassVar, Protocol, cast

from textual.containers import Horizontal
from textual.events import Paste
from textual.screen import Screen

from vaylix_protocol.grammar import COMMANDS
from vaylix_tui.context import ConsoleContext
from vaylix_tui.screens.acts import COMMON, MOVES, Action
from vaylix_tui.screens.dialogs import Choice, Reader
from vaylix_tui.screens.prompt import Prompt
from vaylix_tui.widgets.cluster_view import clock
from vaylix_tui.widgets.lines import DIM, KEY, Lines, Paragraphs, line
from vaylix_tui.widgets.rows import Row, Rows

if TYPE_CHECKING:
    from collections.abc import Iterable

    from rich.text import Text
    from textual import events
    from textual.app import ComposeResult
    from textual.widget import Widget

    from vaylix_tui.facts.cluster import ClusterFacts
    from vaylix_tui.facts.node import NodeFacts
    from vaylix_tui.operations import Operations


class ScreenContext(ConsoleContext, Protocol):
    """What screens need from the application: also operations, the other screens and pagers."""

    operations: Operations
    tabs: dict[str, ConsoleScreen]
    message: Text

    @property
    def heading(self) -> str:
        """What the header calls the cluster or server."""

    def open_tab(self, digit: str) -> None:
        """Switch to the screen with this digit."""

    def run_line(self, text: str) -> None:
        """Run a command line in the syntax of the shell."""

    def report_mistake(self, error: BaseException | None) -> None:
        """Report an unexpected exception of the console or of a panel."""

    def copy(self, text: str) -> None:
        """Copy to the clipboard of the terminal."""

    def read_value(self, title: str, value: bytes, *, as_hex: bool = False) -> None:
        """Show a value in a pager."""

    def ask_for_login(self) -> None:
        """Show the login dialog."""


class ConsoleScreen(Screen[None]):
    """A screen that a digit key opens. Subclasses define `body`, `show_facts` and `acts`."""

    # No widget gets the focus, so key presses go to the screen until a prompt is opened.
    AUTO_FOCUS = ""
    title_text: ClassVar[str]
    acts: ClassVar[tuple[Action, ...]] = ()

    def compose(self) -> ComposeResult:
        """Return the frame around `body`."""
        yield Lines(id="head")
        yield from self.body()
        yield Paragraphs(id="message")
        yield Lines(id="foot")
        with Horizontal(id="prompt"):
            yield Lines(id="sign")
            yield Prompt()

    @abstractmethod
    def body(self) -> Iterable[Widget]:
        """Return the widgets between the header and the status line."""

    @abstractmethod
    def show_facts(self, cluster: ClusterFacts) -> None:
        """Show the latest state of the cluster."""

    @property
    def has_parts(self) -> bool:
        """Whether the widgets are mounted: not before startup, nor during shutdown."""
        return self.app.is_running and bool(self.query(Prompt))

    @property
    def is_typing(self) -> bool:
        """Whether the user is writing in the prompt."""
        return self.has_parts and self.prompt.is_open

    @property
    def console(self) -> ScreenContext:
        """The application, as far as screens depend on it."""
        return cast("ScreenContext", self.app)

    @property
    def rows(self) -> Rows:
        """The table that has the cursor."""
        return self.query_one(Rows)

    @property
    def node(self) -> NodeFacts | None:
        """The node that is read: the one selected on the first screen, or another that answers."""
        return self.console.answering_node

    @property
    def all_acts(self) -> tuple[Action, ...]:
        """The actions that this user may use here; those of the screen override common ones."""
        own = {act.key for act in self.acts}
        acts = (*self.acts, *(act for act in COMMON if act.key not in own))
        nodes = self.console.fleet.cluster.answering
        if nodes and all(node.data_engine for node in nodes):
            has_dumps = any(node.makes_dumps for node in nodes)
            refused = {"snapshot"} if has_dumps else {"backup", "restore", "snapshot"}
            acts = tuple(act for act in acts if act.permission not in refused)
        return tuple(act for act in acts if act.is_offered(self.console.fleet.rights))

    def on_mount(self) -> None:
        """Draw without waiting for the next poll."""
        self.refresh_all()

    def on_screen_resume(self) -> None:
        """Draw what has changed while another screen was shown."""
        self.refresh_all()

    def on_resize(self) -> None:
        """Draw for the new size."""
        self.set_class(self.app.size.height < 22, "tight")
        self.call_after_refresh(self.refresh_all)

    def refresh_all(self) -> None:
        """Show the present facts, the time, and the keys."""
        if not self.has_parts:
            return
        self.query_one("#head", Lines).show([self._head(self.app.size.width)])
        self.query_one("#foot", Lines).show([self._foot(self.app.size.width)])
        self.show_message()
        try:
            self.show_facts(self.console.fleet.cluster)
        except Exception as error:  # noqa: BLE001 - a panel may fail in any way
            self.console.report_mistake(error)

    def show_message(self) -> None:
        """Show the last message, unless the user types."""
        if self.has_parts and not self.is_typing:
            self.query_one("#message", Lines).show([self.console.message])

    def _head(self, width: int) -> Text:
        settings, paused_at = self.console.settings, self.console.fleet.paused_at
        now = clock(time.time()) if paused_at is None else f"paused at {clock(paused_at)}"
        name = self.console.heading
        layouts = (self._tabs("  ", " "), self._tabs(" ", ":"), self._tabs("  ", None))
        # Legible tabs matter more than the time of day.
        if paused_at is None and len(name) + layouts[0].cell_len + len(now) + 6 > width:
            now = ""
        available = width - len(now) - 2 * bool(now)
        style = "bold yellow reverse" if settings.is_critical else "bold yellow"
        text = line(" ", (name, style), "  ")
        left = available - text.cell_len
        text.append_text(next((tabs for tabs in layouts if tabs.cell_len <= left), layouts[-1]))
        text.truncate(available, overflow="ellipsis", pad=True)
        return text.append(" " * bool(now)).append(now, "" if paused_at is None else "bold reverse")

    def _tabs(self, spacing: str, joint: str | None) -> Text:
        """Return the tab bar. `joint` stands between digit and title; `None` omits the titles."""
        parts = []
        for digit, screen in self.console.tabs.items():
            if screen.title_text == self.title_text:
                label, margin = f"{digit}{joint or ' '}{screen.title_text}", spacing[1:]
                parts.append(line((f"{margin}{label}{margin}", "bold reverse")))
            else:
                parts.append(line((digit, DIM), f"{joint}{screen.title_text}" if joint else ""))
        return line(spacing).join(parts)

    def _foot(self, width: int) -> Text:
        """Return as many key hints as fit; the one for the help is always included."""
        parts = {
            act.key: line(" ", (act.shown_key, KEY), f" {act.label} ")
            for act in self.all_acts
            if act.label
        }
        # The keys of the screen come before the common ones.
        shown, left = set(), width + 1
        for key in dict.fromkeys(("question_mark", *(act.key for act in self.acts), "q", *parts)):
            if key in parts and parts[key].cell_len <= left:
                shown.add(key)
                left -= parts[key].cell_len
        text = line().join(part for key, part in parts.items() if key in shown)
        text.rstrip()
        return text

    # Keys

    def on_key(self, event: events.Key) -> None:
        """Dispatch a key."""
        if self.is_typing or not self.has_parts:
            return
        tab = self.console.tabs.get(event.key)
        act = next((each for each in self.all_acts if each.key == event.key), None)
        if tab is not None:
            self.console.open_tab(event.key)
        elif act is not None:
            self.do(act)
        elif (event.character in MOVES or event.key in MOVES) and self.query(Rows):
            self.rows.move(MOVES.get(event.character or "") or MOVES[event.key])
            self.on_moved()
        elif event.key in {"pageup", "pagedown"} and self.query(Rows):
            self.rows.move(self.rows.page * (1 if event.key == "pagedown" else -1))
            self.on_moved()
        else:
            return
        event.stop()
        event.prevent_default()

    def on_paste(self, event: Paste) -> None:
        """Put pasted text that begins with `:` or `/` into the prompt of that key.

        Pasted text runs no other action.
        """
        sign = event.text[:1]
        act = next((each for each in self.all_acts if each.shown_key == sign), None)
        if sign in {":", "/"} and act is not None and self.has_parts:
            self.do(act)
            self.prompt.post_message(Paste(event.text[1:]))

    def do(self, act: Action) -> None:
        """Run an action, and report an exception that it raises."""
        try:
            getattr(self, f"do_{act.method}")()
        except Exception as error:  # noqa: BLE001 - as above
            self.console.report_mistake(error)

    def on_moved(self) -> None:
        """Show what belongs to the row under the cursor."""

    # The prompt

    @property
    def prompt(self) -> Prompt:
        """The line at the bottom in which the user types."""
        return self.query_one(Prompt)

    def do_filter(self) -> None:
        """Prompt for a row filter."""
        self.prompt.open(
            "/",
            self.rows.filter,
            self._apply_filter,
            hint="text to match; !text excludes",
            on_change=self._sift,
        )

    def _sift(self, text: str) -> None:
        self.rows.sift(text)
        self.on_moved()

    def _apply_filter(self, text: str) -> None:
        self._sift(text)
        if text:
            self.console.say(f"filter: {text}; esc shows all rows")

    def do_command(self) -> None:
        """Type a command."""
        self.prompt.open(":", "", self.console.run_line, is_command=True)

    def do_back(self) -> None:
        """Clear the filter, or return to the first screen."""
        if self.query(Rows) and self.rows.filter:
            self._apply_filter("")
        else:
            self.console.open_tab("1")

    # Actions of all screens

    def do_help(self) -> None:
        """Show the key bindings that this user may use here."""
        lines = [line((f"   {act.shown_key:10}", KEY), f" {act.does}") for act in self.all_acts]
        digits = "  ".join(f"{digit} {tab.title_text}" for digit, tab in self.console.tabs.items())
        moves = " ".join(key for key in MOVES if len(key) == 1)
        lines += [
            line(),
            line(("   arrows    ", KEY), f" Move; also page keys and {moves}"),
            line(("   digits    ", KEY), f" {digits}"),
            line(),
            line("   Reads need no confirmation. Reversible actions ask for y."),
            line("   Destructive actions ask for the name of the node, key, user or cluster."),
        ]
        self.app.push_screen(Reader(f"Key bindings: {self.title_text}", lines))

    def do_palette(self) -> None:
        """Open the command palette."""
        acts = {act.key: act for act in self.all_acts if act.method != "palette"}
        rows = [Row(key, (act.shown_key, act.does)) for key, act in acts.items()]
        rows += [
            Row(f":{spec.name}", (":", f"{spec.summary}: {spec.usage}"))
            for spec in COMMANDS
            if spec.alias_of is None and self.console.fleet.rights.allow_command(spec.name)
        ]

        def on_dismiss(key: str | None) -> None:
            if key is None:
                return
            if key.startswith(":"):
                self.do_command()
                self.prompt.value = f"{key[1:]} "
                self.prompt.cursor_position = len(key)
            else:
                self.do(acts[key])

        self.app.push_screen(Choice(rows), on_dismiss)

    def do_now(self) -> None:
        """Poll all nodes now."""
        self.console.fleet.wake()

    def do_pause(self) -> None:
        """Pause or resume polling."""
        self.console.fleet.pause()
        self.refresh_all()

    def do_slower(self) -> None:
        """Poll less often."""
        self._change_interval(1)

    def do_faster(self) -> None:
        """Poll more often."""
        self._change_interval(-1)

    def _change_interval(self, steps: int) -> None:
        self.console.fleet.change_pace(steps)
        self.console.say(f"polling each node every {self.console.fleet.interval_seconds:g} s")

    def do_copy(self) -> None:
        """Copy the row to the clipboard of the terminal."""
        row = self.rows.row if self.query(Rows) else None
        if row is not None:
            self.console.copy(row.text)

    def do_login(self) -> None:
        """Log in as another user."""
        self.console.ask_for_login()

    def do_quit(self) -> None:
        """Quit."""
        self.app.exit()
