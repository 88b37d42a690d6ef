"""Where the requests of one connection go, and how long they may wait there."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

from vaylix_server.write.read_barrier import UNCONFIRMED
from vaylix_server.write.run import NO_DEADLINE

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_server.commands.port import Port
    from vaylix_server.commands.services import Services
    from vaylix_server.write.origins import Origin
    from vaylix_server.write.paths import ConnectionPath
    from vaylix_server.write.read_barrier import Confirmation
    from vaylix_server.write.run import Run


# A request that has used up its time with computing still gets this long for its commit.
_WAIT_SECONDS_MIN: Final = 0.25


class Routing:
    """The path, the origin and the reply deadline of a connection. `port` is None for VTP2."""

    def __init__(self, services: Services, port: Port | None) -> None:
        self._services = services
        # Where the runs go; the hello may choose another.
        serves = port is not None or services.settings.follower_mode == "serve"
        self.path: ConnectionPath = services.serve_path if serves else services.direct_path
        # Set if the client recovers outcomes.
        self.origin: Origin | None = None
        # How long the port may leave the client without a reply, 0 for no limit; and until when.
        self.reply_seconds = 0.0 if port is None else port.reply_seconds
        self.reply_by = NO_DEADLINE

    def restart_reply_timeout(self) -> None:
        """Record that requests have arrived, or that replies have left."""
        if self.reply_seconds:
            self.reply_by = time.monotonic() + self.reply_seconds

    def prepare(self, run: Run) -> None:
        """Give a complete run the deadline and the origin of this connection."""
        if self.reply_seconds:
            run.deadline = self._deadline(run.started)
        if self.origin is not None and run.logged_count:
            assert self._services.cluster is not None
            run.origin = self.origin = self._services.cluster.origins.of_run(self.origin, run)

    def _deadline(self, now: float) -> float:
        """Return the monotonic time at which a wait that begins now must end."""
        return max(self.reply_by, now + _WAIT_SECONDS_MIN)

    def read_barrier(self, done: Callable[[Confirmation], None], *, is_brief: bool) -> None:
        """Wait at the read barrier of the path, at most until the deadline."""
        if not self.reply_seconds:
            self.path.read_barrier(done, is_brief=is_brief)
            return
        waiting, now = [done], time.monotonic()

        def end(confirmation: Confirmation) -> None:
            timer.cancel()
            if waiting:
                waiting.pop()(confirmation)

        timer = self._services.loop.call_later(self._deadline(now) - now, end, UNCONFIRMED)
        self.path.read_barrier(end, is_brief=is_brief)
