"""Logging, monitoring, upgrades and plugins."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from vaylix_server.settings.kinds import LIVE, U64, Choice, Number, Switch, Text, per_node, uniform
from vaylix_server.settings.previous_release import OLDEST_VERSION

if TYPE_CHECKING:
    from collections.abc import Iterator


@dataclass(frozen=True, kw_only=True)
class Operations:
    """Logging, monitoring and plugins."""

    slow_command_threshold_ms: int = field(
        default=100,
        metadata=uniform(
            Number(0, U64),
            "Latency at which a command counts as slow in the metrics and the audit log; 0 "
            "disables this.",
        )
        | LIVE,
    )
    http_bind: str | None = field(
        default=None,
        metadata=per_node(
            Text(1), "HOST:PORT of an HTTP listener for /metrics, /livez, /readyz and /trafficz."
        ),
    )
    log_format: str = field(
        default="text",
        metadata=per_node(Choice(("text", "json")), "Format of the log on standard output.") | LIVE,
    )
    log_timestamps: str = field(
        default="auto",
        metadata=per_node(
            Choice(("auto", "on", "off")),
            "Begin each text line of the log with its time; `auto` does so on a terminal only.",
        )
        | LIVE,
    )
    log_requests: bool = field(
        default=False,
        metadata=per_node(Switch(), "Log every accepted request.") | LIVE,
    )
    state_machine_version_max: int | None = field(
        default=None,
        metadata=uniform(
            Number(1, 2**32 - 1),
            "Highest state machine version (the rules for applying the log) to activate. Set it "
            "to the active version before an upgrade, so that the earlier release can still use "
            f"the data. It must be at least {OLDEST_VERSION}. An active version is never lowered.",
        ),
    )
    disable_plugins: str = field(
        default="",
        metadata=uniform(Text(), "Names of plugins not to load, comma separated."),
    )
    strict_plugins: bool = field(
        default=False,
        metadata=uniform(Switch(), "Refuse to start when a plugin cannot be loaded."),
    )

    def faults(self) -> Iterator[str]:
        """Yield a message for each malformed value, and a hold that this release cannot keep."""
        if any(re.search(r"""[][(){}"'\s;]""", name) for name in self.disabled_plugins):
            yield (
                f"--disable-plugins {self.disable_plugins} would disable no plugin; write only "
                "names and commas, as in resp,consul"
            )
        if (hold := self.state_machine_version_max) is not None and hold < OLDEST_VERSION:
            yield (
                f"--state-machine-version-max {hold}: this release writes only under version "
                f"{OLDEST_VERSION} or later, so a restart cannot roll back to version {hold}; copy "
                "the data directory for a rollback, then remove the setting on all nodes"
            )
        if self.http_bind is not None:
            port = re.fullmatch(r".*:([0-9]{1,5})", self.http_bind)
            if port is None or int(port[1]) > 65_535:
                yield f"--http-bind {self.http_bind}: expected HOST:PORT"

    @property
    def disabled_plugins(self) -> tuple[str, ...]:
        """The names in `disable_plugins`."""
        return tuple(filter(None, map(str.strip, self.disable_plugins.split(","))))
