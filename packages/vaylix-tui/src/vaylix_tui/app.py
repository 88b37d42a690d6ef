"""The Textual application: owns the connections and the screens, and redraws them."""

from __future__ import annotations

import os
import time
import weakref
from dataclasses import replace
from typing import TYPE_CHECKING, ClassVar, Final

from textual.worker import Worker, WorkerState

from vaylix_client.contexts import reads_only
from vaylix_protocol import without_credentials
from vaylix_tui.facts.cluster import ClusterFacts
from vaylix_tui.facts.danger import LOCAL
from vaylix_tui.facts.listings import shown_value
from vaylix_tui.facts.text import Grade, size
from vaylix_tui.facts.verdict import assess
from vaylix_tui.nodes.access import Access, Login
from vaylix_tui.nodes.fleet import Fleet
from vaylix_tui.nodes.runner import Runner
from vaylix_tui.operations import Operations
from vaylix_tui.panels import Panels
from vaylix_tui.screens.audit import AuditScreen
from vaylix_tui.screens.backups import BackupsScreen
from vaylix_tui.screens.base import ConsoleScreen
from vaylix_tui.screens.clients import ClientsScreen
from vaylix_tui.screens.cluster import ClusterScreen
from vaylix_tui.screens.dialogs import Confirm, LoginDialog, Reader
from vaylix_tui.screens.keys import KeysScreen
from vaylix_tui.screens.panel import Panel, PanelContext
from vaylix_tui.screens.server import ServerScreen
from vaylix_tui.screens.shell_commands import run_shell_command
from vaylix_tui.screens.users import UsersScreen
from vaylix_tui.widgets.lines import Lines, WithoutControls, graded, line
from vaylix_tui.widgets.type_ahead import TypeAheadApp

if TYPE_CHECKING:
    from collections.abc import Coroutine, Sequence

    from rich.text import Text
    from textual.filter import LineFilter

    from vaylix_protocol import Command
    from vaylix_tui.context import Live
    from vaylix_tui.facts.danger import Consent
    from vaylix_tui.facts.node import NodeFacts
    from vaylix_tui.settings import ConsoleSettings


# The minimum time between redraws; ages and the clock change once a second.
_TICK_SECONDS: Final = 0.25
_TABS_MAX: Final = 9
# Messages that matter for longer are also in the journal.
_MESSAGE_SECONDS: Final = 20.0
_WITHOUT_CONTROLS: Final = WithoutControls()


class Console(TypeAheadApp):
    """Shows a cluster until the user quits. It never quits by itself.

    Operations see it as a `ConsoleContext`, screens and panels as a `ScreenContext`.
    """

    CSS_PATH = "console.tcss"
    ENABLE_COMMAND_PALETTE = False
    BINDINGS: ClassVar = [("ctrl+c", "quit")]

    def __init__(self, settings: ConsoleSettings, panels: Panels = Panels()) -> None:  # noqa: B008
        # Set later, every cell would be black on black with NO_COLOR.
        super().__init__(ansi_color=True)
        self.theme = "ansi-dark"
        self.settings = settings
        self.message: Text = line()
        self._message_at = 0.0
        # The situation in which a success was reported; `None` for other messages.
        self._success_situation: tuple[str | None, bool] | None = None
        Lines.is_ascii = settings.is_ascii
        self.set_class(settings.is_ascii, "ascii")
        self.fleet = Fleet(
            self._access(settings.user, settings.password or ""),
            settings.addresses,
            finds_members=settings.finds_members,
            places=settings.places,
            is_read_only=settings.is_read_only,
            tell=self._mark_dirty,
        )
        self.runner = Runner(lambda: self.fleet.access, lambda: self.fleet.cluster.unrelated)
        self.operations = Operations(self)
        self._tab_permissions: dict[str, str | None] = {}
        screens = (
            ClusterScreen(),
            KeysScreen(),
            BackupsScreen(),
            UsersScreen(),
            AuditScreen(),
            ServerScreen(),
        )
        self.tabs: dict[str, ConsoleScreen] = {
            str(digit): screen for digit, screen in enumerate(screens, 1)
        }
        for problem in panels.problems:
            self.report(problem, Grade.WARNING)
        for panel in panels.panels:
            self._add_panel(panel)
        # Last, as on the keyboard: 7 to 9 belong to panels.
        self.tabs["0"] = ClientsScreen()
        self._is_dirty = True
        self._shown_second = 0
        self._prompted_login: Login | None = None

    def get_line_filters(self) -> Sequence[LineFilter]:
        """Return the filters through which each widget draws."""
        return [*super().get_line_filters(), _WITHOUT_CONTROLS]

    def _add_panel(self, panel: Panel) -> None:
        """Assign the next digit key to a panel, or report why it is disabled."""
        if len(self.tabs) == _TABS_MAX:
            self.report(f"panel {panel.name} is disabled: no digit key is free", Grade.WARNING)
            return
        try:
            screen = panel.screen(PanelContext(self))
        except Exception as error:  # noqa: BLE001 - a panel may fail in any way
            self.report(f"panel {panel.name} is disabled: {error!r}", Grade.WARNING)
            return
        digit = str(len(self.tabs) + 1)
        self.tabs[digit] = screen
        self._tab_permissions[digit] = panel.permission

    def _access(self, user: str | None, password: str) -> Access:
        login = None if user is None else Login(user, password)
        return Access(login=login, options=self.settings.options)

    async def on_mount(self) -> None:
        """Start polling, and show the first screen."""
        login = self.fleet.access.login
        has_certificate = "client_cert" in self.settings.options
        if self.settings.password is None and login is not None and not has_certificate:
            login.refusal = "no password was given"
        elif login is not None:
            login.is_default = self.settings.is_default_password
        self.fleet.start()
        for digit, screen in self.tabs.items():
            self.install_screen(screen, digit)
        await self.push_screen("1")
        self.set_interval(_TICK_SECONDS, self._tick)

    async def on_unmount(self) -> None:
        """Close all connections."""
        await self.fleet.stop()
        await self.runner.close()

    # Redrawing

    def _mark_dirty(self) -> None:
        self._is_dirty = True

    def _tick(self) -> None:
        second = int(time.time())
        if not self._is_dirty and second == self._shown_second:
            return
        # Behind a dialog, any change sends the whole screen to the terminal.
        is_due = self._front is not None or second // 2 != self._shown_second // 2
        self._is_dirty, self._shown_second = False, second
        if time.monotonic() - self._message_at > _MESSAGE_SECONDS:
            self.message = line()
        try:
            cluster = self.fleet.look()
        except Exception as error:  # noqa: BLE001 - a bug must not end an unattended console
            # Stale data must not pass for current data.
            cluster = self.fleet.cluster = ClusterFacts()
            self.report_mistake(error)
        if self._success_situation not in {None, self._situation}:
            self.say("")
        if not self.settings.is_named and cluster.is_cluster:
            self.settings = replace(self.settings, name=cluster.name or "cluster")
        if is_due:
            self._redraw()
        front = self._front
        if front is not None:
            login = self.fleet.access.login
            is_new_refusal = cluster.login_refusal is not None and login is not self._prompted_login
            # Text that the user is typing must not end up in the password field.
            if is_new_refusal and not front.is_typing:
                self._prompted_login = login
                self.ask_for_login()

    def _redraw(self) -> None:
        for screen in self.screen_stack:
            if isinstance(screen, ConsoleScreen | Confirm):
                screen.refresh_all()
            elif screen.is_modal and not screen.is_active:
                # A dialog below another keeps its picture of the screen behind it.
                screen.refresh()

    @property
    def _situation(self) -> tuple[str | None, bool]:
        """The leader, and whether there is an outage. A success is outdated when they change."""
        cluster = self.fleet.cluster
        return cluster.leader_name, assess(cluster).grade is Grade.BAD

    @property
    def heading(self) -> str:
        """What the header calls the cluster or server."""
        is_learned = not self.settings.is_named and self.settings.name == self.fleet.cluster.name
        return f"cluster {self.settings.name}" if is_learned else self.settings.name

    @property
    def _shown(self) -> list[ConsoleScreen]:
        """The screen that is shown, also behind a dialog. At start and end there is none."""
        return [screen for screen in self.screen_stack if isinstance(screen, ConsoleScreen)]

    @property
    def _front(self) -> ConsoleScreen | None:
        """The screen that is shown, unless that is a dialog. At start and end there is none."""
        top = self.screen_stack[-1] if self.screen_stack else None
        return top if isinstance(top, ConsoleScreen) else None

    @property
    def selected_node(self) -> NodeFacts | None:
        """The node under the cursor of the first screen."""
        rows = self.tabs["1"]
        key = rows.rows.selected if rows.has_parts else None
        nodes = self.fleet.cluster.nodes
        return next((node for node in nodes if node.address == key), nodes[0] if nodes else None)

    @property
    def answering_node(self) -> NodeFacts | None:
        """The selected node; if that does not answer, the leader or any other that does."""
        cluster, selected = self.fleet.cluster, self.selected_node
        if selected is not None and selected.answers:
            return selected
        ready_first = sorted(cluster.answering, key=lambda node: not node.is_ready)
        return cluster.leader or next(iter(ready_first), selected)

    @property
    def leader_node(self) -> NodeFacts | None:
        """The leader; `answering_node` if there is none, or this user may not see it."""
        return self.fleet.cluster.leader or self.answering_node

    def node_for(self, command: Command) -> NodeFacts | None:
        """Return the node that a command goes to."""
        if type(command) in LOCAL:
            return self.selected_node
        return self.answering_node if reads_only(command) else self.leader_node

    @property
    def user(self) -> str:
        """The name of the user, for messages."""
        return self.fleet.user or "the local user"

    # Services for screens and operations

    def open_tab(self, digit: str) -> None:
        """Switch to the screen with this digit, if the user has its permission."""
        permission = self._tab_permissions.get(digit)
        if not self.fleet.rights.allow(permission):
            self.say(f"{self.tabs[digit].title_text} needs the {permission} permission")
        elif self.tabs[digit] is not self.screen:
            self.message = line()
            self.switch_screen(digit)

    def open_tab_by_title(self, title: str) -> bool:
        """Switch to the screen with this title, ignoring case; return whether there is one."""
        for digit, screen in self.tabs.items():
            if screen.title_text.lower() == title.lower():
                self.open_tab(digit)
                return True
        return False

    async def confirm(self, title: Live[str], lines: Live[Sequence[str]], consent: Consent) -> bool:
        """Show a confirmation dialog and return whether the user confirmed. Call it in `work`."""
        return await self.push_screen_wait(Confirm(title, lines, consent))

    def ask_anew(self) -> None:
        """Reload the current screen."""
        for screen in self._shown:
            screen.do_now()

    def say(self, text: str, grade: Grade = Grade.NOTE) -> None:
        """Show a message in the status line."""
        self._message_at = time.monotonic()
        self._success_situation = self._situation if grade is Grade.GOOD else None
        self.message = graded(grade, without_credentials(text), " ") if text else line()
        if self._front is not None:
            self._front.show_message()

    def report(self, text: str, grade: Grade = Grade.BAD) -> None:
        """Show the outcome of an action, and record it in the journal."""
        self.fleet.journal.note(time.time(), grade, without_credentials(text))
        self.say(text, grade)

    def work(self, coroutine: Coroutine[None, None, None]) -> Worker[None]:
        """Run a coroutine in the background. An exception is reported and ends nothing else."""
        worker = self.run_worker(coroutine, exit_on_error=False)
        # A worker that is cancelled before it starts would leave its coroutine unawaited.
        weakref.finalize(worker, coroutine.close)
        return worker

    def on_worker_state_changed(self, event: Worker.StateChanged) -> None:
        """Report the exception of a worker."""
        if event.state is WorkerState.ERROR:
            self.report_mistake(event.worker.error)

    def report_mistake(self, error: BaseException | None) -> None:
        """Report an unexpected exception of the console or of a panel."""
        self.report(f"unexpected error: {error!r}")

    def run_line(self, text: str) -> None:
        """Run a command line in the syntax of the shell."""
        # A panel keeps its title, also if a command has the same name.
        if self.open_tab_by_title(text.strip()):
            return
        if not run_shell_command(self, text, self.switch_screen):
            self.operations.run_line(text)

    def copy(self, text: str) -> None:
        """Copy to the clipboard of the terminal."""
        self.copy_to_clipboard(text)
        hint = "; tmux needs: set -g set-clipboard on" if os.environ.get("TMUX") else ""
        self.say(f"copied{hint}")

    def read(self, title: str, text: str) -> None:
        """Show a result: a short one in the status line, others in a pager."""
        if "\n" not in text and len(text) < self.size.width - 6:
            self.say(text)
        else:
            self.push_screen(Reader(title, [line(f" {each}") for each in text.split("\n")]))

    def read_value(self, title: str, value: bytes, *, as_hex: bool = False) -> None:
        """Show a value in a pager."""
        kind, lines = shown_value(value, as_hex=as_hex)
        title = f"{title} · {size(len(value))} · {kind}"
        self.push_screen(Reader(title, [line(f" {each}") for each in lines]))

    def ask_for_login(self) -> None:
        """Ask for a user and a password, for all nodes."""
        login = self.fleet.access.login

        def on_dismiss(answer: tuple[str, str] | None) -> None:
            if answer is not None:
                self.log_in(*answer)

        reason = None if login is None else login.refusal
        self.push_screen(LoginDialog(self.fleet.user, reason), on_dismiss)

    def log_in(self, user: str, password: str) -> None:
        """Switch to another user on all nodes."""
        self.fleet.log_in(self._access(user, password))
        self.work(self.runner.close())
        self.say(f"logging in as {user}")
