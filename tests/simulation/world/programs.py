"""The command `vaylix`: as a server in a simulated process, and as a tool in a real one."""

import asyncio
import os
import sys
import tempfile
import traceback
from collections import deque
from typing import NamedTuple

from simulation.world.journal import journal
from simulation.world.loop import Process, chance
from simulation.world.network import Listener
from vaylix_server import compose
from vaylix_server.cli.command import main
from vaylix_server.errors import ServerError
from vaylix_server.hookspecs import hookimpl
from vaylix_server.interfaces import Transport
from vaylix_server.settings.reading import settings_from_text
from vaylix_server.telemetry.event_log import EventLog

_EXIT_TRACEBACK = 70


class _NetworkPlugin:
    @hookimpl
    def vaylix_transports(self):
        async def listen(host, port, session_factory):
            return Listener(session_factory, host, port)

        return [Transport(name="simulated", listen=listen)]


class ServerProcess(Process):
    def __init__(self, name, host, flags):
        super().__init__(name, host)
        self.is_started = False
        self.last_lines = deque(maxlen=5)
        self._stopping = asyncio.Event()
        own = {"bind": host, "transport": "simulated", "local-socket": "off"}
        texts = {flag.replace("-", "_"): str(value) for flag, value in (flags | own).items()}
        self.run_in_background(self._serve(settings_from_text(texts, {})))

    def terminate(self):
        self._stopping.set()

    def write(self, text):
        """Take a line of the event log."""
        self.last_lines.append(text.rstrip())
        journal.note(self.name, text.rstrip())

    def flush(self):
        pass

    async def _serve(self, settings):
        # Python takes about this long to load.
        await asyncio.sleep(chance.uniform(0.3, 1))
        try:
            server = compose(settings, extra_plugins=[_NetworkPlugin()], log=EventLog(self))
            async with server:
                self.is_started = True
                await self._stopping.wait()
        except ServerError as error:
            self.write(str(error))
            self.kill(1)
        else:
            self.kill(int(server.has_failed))


class ToolResult(NamedTuple):
    exit_code: int
    stdout: str
    stderr: str


def run_tool(words):
    """Run `vaylix WORDS` in a fork. No virtual time passes meanwhile."""
    seed = chance.random()
    with tempfile.TemporaryFile("w+") as stdout, tempfile.TemporaryFile("w+") as stderr:
        if not (child := os.fork()):
            os.dup2(stdout.fileno(), 1)
            os.dup2(stderr.fileno(), 2)
            chance.seed(seed)
            os._exit(_exit_code_of_tool(words))
        exit_code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        stdout.seek(0)
        stderr.seek(0)
        return ToolResult(exit_code, stdout.read(), stderr.read())


def _exit_code_of_tool(words):
    try:
        main(words)
    except SystemExit as ended:
        return ended.code or 0
    except BaseException:  # noqa: BLE001 - the fork must not return into the scenario.
        traceback.print_exc()
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
    return _EXIT_TRACEBACK
