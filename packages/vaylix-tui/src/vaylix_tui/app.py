"""The program: screens, messages, and the way from new facts to the screen."""

from __future__ import annotations

import os
import time
from typing import TYPE_CHECKING, ClassVar, Final

from textual.app import App
from textual.worker import Worker, WorkerState

from vaylix_client import Client
from vaylix_client.contexts import reads_only
from vaylix_client.errors import ClientError
from vaylix_protocol.grammar import COMMANDS
from vaylix_tui.facts.advice import advice
from vaylix_tui.facts.cluster import ClusterFacts
from vaylix_tui.facts.danger import LOCAL
from vaylix_tui.facts.listings import shown_value
from vaylix_tui.facts.text import Grade, size
from vaylix_tui.nodes.access import Access, Login
from vaylix_tui.nodes.fleet import Fleet
from vaylix_tui.nodes.runner import Runner
from vaylix_tui.operations import Operations
from vaylix_tui.panels import Panel, PanelContext, Panels
from vaylix_tui.screens.acts import MOVES
from vaylix_tui.screens.audit import AuditScreen
from vaylix_tui.screens.backups import BackupsScreen
from vaylix_tui.screens.base import ConsoleScreen
from vaylix_tui.screens.cluster import ClusterScreen
from vaylix_tui.screens.dialogs import Choice, Confirm, LoginDialog, Reader
from vaylix_tui.screens.keys import KeysScreen
from vaylix_tui.screens.server import ServerScreen
from vaylix_tui.screens.users import UsersScreen
from vaylix_tui.widgets.cluster_view import node_sections
from vaylix_tui.widgets.lines import DIM, GRADES, HEAD, KEY, Lines, line
from vaylix_tui.widgets.rows import Row

if TYPE_CHECKING:
    from collections.abc import Coroutine, Sequence

    from rich.text import Text

    from vaylix_protocol import Command
    from vaylix_tui.facts.danger import Consent
    from vaylix_tui.facts.node import NodeFacts
    from vaylix_tui.settings import ConsoleSettings

__all__ = ["Console"]

# The screen follows the facts at most so often; ages and the clock change once a second.
_TICK_SECONDS: Final = 0.25
_INFO_SECONDS: Final = 10.0
_TABS_MAX: Final = 9
# What is worth more is in the journal.
_MESSAGE_SECONDS: Final = 20.0


class Console(App[None]):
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
        self._said_at = 0.0
        Lines.is_ascii = settings.is_ascii
        self.set_class(settings.is_ascii, "ascii")
        self.fleet = Fleet(
            self._access(settings.user, settings.password or ""),
            settings.addresses,
            finds_members=settings.finds_members,
            places=settings.places,
            is_read_only=settings.is_read_only,
            tell=self._note_news,
        )
        self.runner = Runner(lambda: self.fleet.access)
        self.operations = Operations(self)
        self._needs: dict[str, str | None] = {}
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
        self._has_news = True
        self._shown_second = 0
        self._asked_about: Login | None = None
        self._infos: dict[str, tuple[float, dict[str, str]]] = {}

    def _add_panel(self, panel: Panel) -> None:
        """Give a panel the next digit, or say why it has none."""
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
        self._needs[digit] = panel.permission

    def _access(self, user: str | None, password: str) -> Access:
        login = None if user is None else Login(user, password)
        return Access(login=login, options=self.settings.options)

    async def on_mount(self) -> None:
        """Begin to watch, and show the first screen."""
        login = self.fleet.access.login
        if self.settings.password is None and login is not None:
            login.refusal = "no password was given"
        self.fleet.start()
        for digit, screen in self.tabs.items():
            self.install_screen(screen, digit)
        await self.push_screen("1")
        self.set_interval(_TICK_SECONDS, self._tick)

    async def on_unmount(self) -> None:
        """End all connections."""
        await self.fleet.stop()
        await self.runner.close()

    # From facts to the screen

    def _note_news(self) -> None:
        self._has_news = True

    def _tick(self) -> None:
        second = int(time.time())
        if not self._has_news and second == self._shown_second:
            return
        # Behind a dialog, any change sends the whole screen to the terminal.
        is_due = self._front is not None or second // 2 != self._shown_second // 2
        self._has_news, self._shown_second = False, second
        if time.monotonic() - self._said_at > _MESSAGE_SECONDS:
            self.message = line()
        try:
            cluster = self.fleet.look()
        except Exception as error:  # noqa: BLE001 - a mistake must not end the program at night
            # Old facts must not look like new ones.
            cluster = self.fleet.cluster = ClusterFacts()
            self.report_mistake(error)
        for screen in self._shown if is_due else ():
            screen.refresh_all()
        front = self._front
        if front is not None:
            login = self.fleet.access.login
            is_news = cluster.login_refusal is not None and login is not self._asked_about
            # What somebody is typing must not become a password.
            if is_news and not front.is_typing:
                self._asked_about = login
                self.ask_for_login()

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
    def leader_node(self) -> NodeFacts | None:
        """The leader; the selected node if there is none, or this user may not see it."""
        return self.fleet.cluster.leader or self.selected_node

    def place_of(self, command: Command) -> NodeFacts | None:
        """Return the node that a command goes to."""
        is_local = reads_only(command) or type(command) in LOCAL
        return self.selected_node if is_local else self.leader_node

    @property
    def user(self) -> str:
        """Who acts, for messages."""
        return self.fleet.user or "the local user"

    # What screens ask for

    def open_tab(self, digit: str) -> None:
        """Show the screen of a digit."""
        permission = self._needs.get(digit)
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

    async def confirm(self, title: str, lines: Sequence[str], consent: Consent) -> bool:
        """Show a confirmation dialog and return whether the user confirmed. Call it in `work`."""
        return await self.push_screen_wait(Confirm(title, lines, consent))

    def ask_anew(self) -> None:
        """Let the screen that is shown ask for its contents again."""
        for screen in self._shown:
            screen.do_now()

    def say(self, text: str, grade: Grade = Grade.NOTE) -> None:
        """Show a message above the keys."""
        self._said_at = time.monotonic()
        self.message = line(" ", (grade.sign, GRADES[grade]), f" {text}") if text else line()
        if self._front is not None:
            self._front.show_message()

    def report(self, text: str, grade: Grade = Grade.BAD) -> None:
        """Show what came of an action, and keep it in the journal."""
        self.fleet.journal.note(time.time(), grade, text)
        self.say(text, grade)

    def work(self, coroutine: Coroutine[None, None, None]) -> Worker[None]:
        """Do something beside the screens. A mistake in it does not end the program."""
        return self.run_worker(coroutine, exit_on_error=False)

    def on_worker_state_changed(self, event: Worker.StateChanged) -> None:
        """Tell a mistake of ours, instead of hiding it."""
        if event.state is WorkerState.ERROR:
            self.report_mistake(event.worker.error)

    def report_mistake(self, error: BaseException | None) -> None:
        """Tell a mistake of this program or of a panel, which then goes on."""
        self.report(f"internal error of the console: {error!r}")

    def take_line(self, text: str) -> None:
        """Do what a line of the shell's language says."""
        self.operations.take_line(text)

    def copy(self, text: str) -> None:
        """Copy to the clipboard of the terminal."""
        self.copy_to_clipboard(text)
        hint = "; tmux needs: set -g set-clipboard on" if os.environ.get("TMUX") else ""
        self.say(f"copied{hint}")

    def read(self, title: str, text: str) -> None:
        """Show a result: a short one as a message, others on a page."""
        if "\n" not in text and len(text) < self.size.width - 6:
            self.say(text)
        else:
            self.push_screen(Reader(title, [line(f" {each}") for each in text.split("\n")]))

    def read_value(self, title: str, value: bytes, *, as_hex: bool = False) -> None:
        """Show a value on a page."""
        kind, lines = shown_value(value, as_hex=as_hex)
        title = f"{title} · {size(len(value))} · {kind}"
        self.push_screen(Reader(title, [line(f" {each}") for each in lines]))

    def ask_for_login(self) -> None:
        """Ask for a user and a password, for all nodes."""
        login = self.fleet.access.login

        def take(answer: tuple[str, str] | None) -> None:
            if answer is not None:
                self.log_in(*answer)

        reason = None if login is None else login.refusal
        self.push_screen(LoginDialog(self.fleet.user, reason), take)

    def log_in(self, user: str, password: str) -> None:
        """Go on as somebody else."""
        self.fleet.log_in(self._access(user, password))
        self.work(self.runner.close())
        self.say(f"logging in as {user}")

    # Pages about what there is

    def info_of(self, node: NodeFacts) -> dict[str, str]:
        """Return INFO of a node that answers, and ask for it if it is old."""
        # Servers of 0.9, which have no extensions, forget failed logins when they are asked.
        if not node.answers or "extensions" not in node.health:
            return {}
        asked_at, info = self._infos.get(node.address, (0.0, {}))
        if time.monotonic() - asked_at > _INFO_SECONDS or not asked_at:
            self._infos[node.address] = (time.monotonic(), info)
            self.work(self._ask_info(node.address))
        return info

    async def _ask_info(self, address: str) -> None:
        try:
            info = await self.runner.ask(address, Client.info())
        except ClientError:
            # The table of nodes says already what is wrong.
            info = {}
        self._infos[address] = (time.monotonic(), info)
        self._has_news = True

    def show_node(self) -> None:
        """Show all facts of the selected node, and what helps it."""
        if self.selected_node is not None:
            self.work(self._show_node(self.selected_node))

    async def _show_node(self, node: NodeFacts) -> None:
        info: dict[str, str] = {}
        if node.answers:
            await self._ask_info(node.address)
            info = self._infos[node.address][1]
        lines = [line((f" {each}", HEAD)) for each in advice(self.fleet.cluster, node)]
        for sections in node_sections(node, info):
            for title, pairs in sections:
                lines += [line(), line((f" {title}", HEAD))] if pairs else []
                lines += [line((f"   {name:36}", DIM), f" {pairs[name]}") for name in pairs]
        self.push_screen(Reader(f"{node.name} at {node.address}", lines))

    def show_help(self, screen: ConsoleScreen) -> None:
        """Show what the keys do, here and for this user."""
        lines = [line((f"   {act.shown_key:10}", KEY), f" {act.does}") for act in screen.all_acts]
        digits = "  ".join(f"{digit} {tab.title_text}" for digit, tab in self.tabs.items())
        moves = " ".join(key for key in MOVES if len(key) == 1)
        lines += [
            line(),
            line(("   arrows    ", KEY), f" Move; also page keys and {moves}"),
            line(("   digits    ", KEY), f" {digits}"),
            line(),
            line("   Reads need no confirmation. Reversible actions ask for y."),
            line("   Destructive actions ask for the name of the node, key, user or cluster."),
        ]
        self.push_screen(Reader(f"Key bindings: {screen.title_text}", lines))

    def show_palette(self, screen: ConsoleScreen) -> None:
        """Offer everything that can be done here by its name."""
        acts = {act.key: act for act in screen.all_acts if act.method != "palette"}
        rows = [Row(key, (act.shown_key, act.does)) for key, act in acts.items()]
        rows += [
            Row(f":{spec.name}", (":", f"{spec.summary}: {spec.usage}"))
            for spec in COMMANDS
            if spec.alias_of is None and self.fleet.rights.allow_command(spec.name)
        ]

        def take(key: str | None) -> None:
            if key is None:
                return
            if key.startswith(":"):
                screen.do_command()
                screen.prompt.value = f"{key[1:]} "
                screen.prompt.cursor_position = len(key)
            else:
                screen.do(acts[key])

        self.push_screen(Choice(rows), take)
