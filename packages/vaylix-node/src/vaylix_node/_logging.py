"""Passes the events of a node to `logging`, and keeps its recent warnings for error messages."""

from __future__ import annotations

import logging
from collections import deque
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Mapping

LOGGER: Final = logging.getLogger("vaylix_node")
_WARNINGS_MAX: Final = 5


class EventLog:
    """The `Events` of a member."""

    def __init__(self, node_id: str) -> None:
        self._node_id = node_id
        self._problems: set[str] = set()
        self.warnings: deque[str] = deque(maxlen=_WARNINGS_MAX)
        # Nodes do not start at the same moment, so refused connections are normal at first.
        self.is_starting = True

    def inform(self, line: str) -> None:
        """Log a line."""
        LOGGER.info("%s: %s", self._node_id, line)

    def warn(self, line: str) -> None:
        """Log a warning; during the start only as information."""
        if line not in self.warnings:
            self.warnings.append(line)
        level = logging.INFO if self.is_starting else logging.WARNING
        LOGGER.log(level, "%s: %s", self._node_id, line)

    def audit(self, event_type: str, details: Mapping[str, str]) -> None:
        """Log an event for which there is a line, too."""
        LOGGER.debug("%s: %s %s", self._node_id, event_type, details)

    def report(self, name: str, text: str, *, stops_service: bool = False) -> None:
        """Log a problem when it begins."""
        if name not in self._problems:
            self._problems.add(name)
            level = logging.ERROR if stops_service else logging.WARNING
            LOGGER.log(level, "%s: %s", self._node_id, text)

    def resolve(self, name: str) -> None:
        """Log the end of a problem."""
        if name in self._problems:
            self._problems.remove(name)
            self.inform(f"the problem {name} has ended")
