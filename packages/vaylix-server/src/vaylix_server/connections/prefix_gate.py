"""When a READ PREFIX of one connection may run: it needs the index of the keys, and admission."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from vaylix_server.commands.handlers.prefixes import may_read

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_server.commands.caller import Caller


class PrefixGate:
    """Remembers that the request which was postponed is admitted."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller
        self._is_admitted = False

    def postpones(self, prefix: bytes, resume: Callable[[], None]) -> bool:
        """Return whether the request must wait; `resume` is then called later, to ask again."""
        services = self._caller.services
        if not may_read(self._caller, prefix):
            return False
        if not services.index.is_ready_for(prefix):
            services.index.when_ready(resume)
            return True
        if self._is_admitted:
            self._is_admitted = False
            return False
        return not services.prefix_reads.admit(prefix, partial(self._on_admitted, resume))

    def _on_admitted(self, resume: Callable[[], None]) -> None:
        self._is_admitted = True
        resume()
