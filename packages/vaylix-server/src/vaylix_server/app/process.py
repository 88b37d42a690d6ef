"""The server as a process: its event loop, and what signals mean to it.

| signal | meaning |
| --- | --- |
| SIGTERM, SIGINT | shut down; during startup, exit immediately |
| SIGHUP | read the certificates and the settings again; see `reloading` |
| SIGUSR1 | nothing, but it is logged: some tools send it after they have moved a log file |
"""

from __future__ import annotations

import asyncio
import errno
import io
import os
import signal
import sys
import threading
from copy import copy
from dataclasses import replace
from typing import TYPE_CHECKING, NoReturn

from vaylix_node.internal.system.background import start_task
from vaylix_server.app.preflight import check_choices, check_start
from vaylix_server.app.reloading import Reloader
from vaylix_server.app.server import Server, compose, plugins_of
from vaylix_server.app.unused_settings import unused_setting_warnings
from vaylix_server.errors import ServerError, SettingsError
from vaylix_server.settings import Settings
from vaylix_server.settings.refusals import RAISE_FIRST, Refusals
from vaylix_server.snapshots.gc_tuning import tune_gc
from vaylix_server.system.descriptors import fit_connections, provide_descriptors
from vaylix_server.system.signals import DEFERRED_SIGNALS
from vaylix_server.system.systemd import ServiceManager
from vaylix_server.telemetry.event_log import BackgroundLog, EventLog
from vaylix_server.telemetry.python_logging import forwarding_to

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from types import FrameType

    from vaylix_server.app.reloading import Source


# How long a thread that returns from disk I/O waits for a busy loop to release the GIL. The default
# of 5 ms is the time of twenty batches, and a request would wait as long for a thread.
THREAD_SWITCH_SECONDS = 0.000_05
# How long an exiting process waits for its last log lines to be read.
LOG_DRAIN_SECONDS = 0.5
EXIT_FAILURE = 1
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)
_OUT_OF_RESOURCES = frozenset((errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM))


def run_server(
    settings: Settings, *, notes: Sequence[str] = (), source: Source | None = None
) -> int:
    """Run a server until SIGTERM or SIGINT, and return the exit code of the process.

    `notes` are the caller's remarks on the configuration. Each is logged as a warning before the
    server starts. `source` is `read_configuration` with the arguments that gave the settings; a
    reload calls it. Raises `ServerError` if the server cannot start.
    """
    log = BackgroundLog(
        sys.stdout, as_json=settings.log_format == "json", timestamps=settings.log_timestamps
    )
    timer = _shutdown_timer(log, settings.stop_timeout_seconds)
    try:
        # Before the plugins are imported, which may log.
        with forwarding_to(log):
            # A copy, since a reload changes it.
            server = _compose_for_process(copy(_fit_default_connections(settings, log)), log)
            reloader = Reloader(server, settings, source, check_settings)
            missing = provide_descriptors(server.settings.max_connections)
            for note in (*notes, *([missing] if missing else [])):
                log.warning("server.configuration", note)
            sys.setswitchinterval(THREAD_SWITCH_SECONDS)
            with asyncio.Runner(loop_factory=_loop_factory()) as runner:
                return runner.run(_serve(server, reloader, log, timer))
    finally:
        timer.cancel()
        log.drain(LOG_DRAIN_SECONDS)


def check_settings(settings: Settings, refusals: Refusals = RAISE_FIRST) -> list[str]:
    """Refuse what `run_server` would refuse for these settings, or return its warnings about them.

    Changes nothing. Ports and the storage are not tried, since a running server may hold them.
    """
    refusals.run(
        lambda: _compose_for_process(settings, EventLog(io.StringIO())), settings.check_password
    )
    with refusals:
        plugins = plugins_of(settings)
        with refusals:
            settings = plugins.with_registered_names(settings)
        if refusals.errors:
            check_choices(settings, plugins, refusals)
        asyncio.run(check_start(settings, plugins, refusals))
    return [] if refusals.errors else list(unused_setting_warnings(settings, plugins))


def _fit_default_connections(settings: Settings, log: EventLog) -> Settings:
    """Lower the default of `--max-connections` to the limit of file descriptors."""
    wanted = settings.max_connections
    if wanted != Settings.max_connections or (allowed := fit_connections(wanted)) == wanted:
        return settings
    log.info(
        "server.configuration",
        f"--max-connections is {allowed} instead of {wanted}, for lack of file descriptors; "
        f"raise their limit (LimitNOFILE of systemd, ulimit -n) for more",
    )
    return replace(settings, max_connections=allowed)


def _compose_for_process(settings: Settings, log: EventLog) -> Server:
    server = compose(settings, log=log)
    if server.settings.transport == "memory":
        raise SettingsError("--transport memory is for clients in the same process only")
    return server


def _exit_immediately(log: BackgroundLog, code: int) -> NoReturn:
    log.drain(LOG_DRAIN_SECONDS)
    os._exit(code)


def _shutdown_timer(log: BackgroundLog, seconds: int) -> threading.Timer:
    """Return a timer that ends the process if a hung disk delays the shutdown."""

    def end() -> None:
        log.error(
            "server.shutdown",
            f"shutdown exceeded --stop-timeout-seconds {seconds}: exiting; all acknowledged "
            f"writes are kept, and the next start recovers them",
        )
        _exit_immediately(log, EXIT_FAILURE)

    timer = threading.Timer(seconds, end)
    timer.daemon = True
    return timer


async def _serve(
    server: Server, reloader: Reloader, log: BackgroundLog, timer: threading.Timer
) -> int:
    loop = asyncio.get_running_loop()
    stopping = asyncio.Event()
    broken: list[str] = []

    def on_unexpected(loop: asyncio.AbstractEventLoop, context: dict[str, object]) -> None:
        error = context.get("exception")
        if isinstance(error, OSError) and error.errno in _OUT_OF_RESOURCES:
            # The stock event loop could not accept; it tries again by itself.
            log.error("server.accept", f"[SRV-002] Connection Accept Failure: {error}")
            return
        # An unforeseen exception is a defect. After it answers could be wrong or missing, while a
        # stop is safe: everything acknowledged is on disk.
        loop.default_exception_handler(context)
        broken.append(str(context.get("message")))
        stopping.set()

    loop.set_exception_handler(on_unexpected)
    manager = ServiceManager(os.environ)
    hangups = asyncio.Event()
    _handle_signals(server, log, hangups, stopping)
    async with server:
        tune_gc(loop)
        server.services.reload = reloader.reload
        manager.ready(status := f"listening on {server.address}")
        manager.feed_watchdog(loop)
        reloads = start_task(_reload_at_each(hangups, reloader, manager, status))
        await stopping.wait()
        reloads.cancel()
        manager.stopping()
        timer.start()
    return EXIT_FAILURE if broken or server.has_failed else 0


async def _reload_at_each(
    hangups: asyncio.Event, reloader: Reloader, report: ServiceManager, status: str
) -> None:
    while await hangups.wait():
        hangups.clear()
        report.reloading()
        try:
            await reloader.reload("SIGHUP")
        except ServerError:
            report.ready(f"{status}; the reload was refused, and the log says why")
        else:
            report.ready(status)


def _handle_signals(
    server: Server, log: BackgroundLog, hangups: asyncio.Event, stopping: asyncio.Event
) -> None:
    """Give each signal its meaning, also for those that came while the process was loading."""
    loop = asyncio.get_running_loop()

    def abort_startup(number: int, frame: FrameType | None) -> None:
        """Exit immediately during startup; afterwards the loop's callback handles the signal.

        Recovery blocks the loop, for minutes if the log is long, and acknowledges nothing. A
        crash at any moment leaves the directory recoverable.
        """
        del frame
        if not server.is_started:
            name = signal.Signals(number).name
            log.info("server.shutdown", f"{name} during startup: exiting")
            _exit_immediately(log, 0)

    for number in STOP_SIGNALS:
        loop.add_signal_handler(number, stopping.set)
        # The loop learns of the signal through its wakeup descriptor, so its callback still runs.
        signal.signal(number, abort_startup)
    loop.add_signal_handler(signal.SIGHUP, hangups.set)
    loop.add_signal_handler(signal.SIGUSR1, log.info, "server.signal", "SIGUSR1 ignored")
    signal.pthread_sigmask(signal.SIG_UNBLOCK, DEFERRED_SIGNALS)


def _loop_factory() -> Callable[[], asyncio.AbstractEventLoop] | None:
    try:
        import uvloop  # noqa: PLC0415  # Optional: plain asyncio serves where it is missing.
    except ImportError:
        return None
    return uvloop.new_event_loop
