"""Delivers keys one at a time, also if they arrive together.

Textual routes a key when it arrives, although an earlier key may still move the focus. It also
inserts characters ahead of earlier editing keys, whose bindings run in the application's queue.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress
from functools import cached_property
from typing import Final

from textual import events
from textual.app import App
from textual.widgets import Input, TextArea

# A widget that is removed may never work off its queue.
_WIDGET_TIMEOUT_SECONDS: Final = 1.0
# One pass each for the key, the message that it causes, and the focus of a new screen.
_PASSES: Final = 3
# Enough for the largest value of the editor, from a terminal that pastes key by key.
_PENDING_MAX: Final = 100_000
# After an overflow, input is discarded until it pauses for so long.
_PAUSE_SECONDS: Final = 1.0


class TypeAheadApp(App[None]):
    """Holds a key or a pasted text back until the previous one has taken effect."""

    last_input: asyncio.Task[None] | None = None
    """Ends when all input so far has taken effect."""
    _discards_until = 0.0

    @cached_property
    def _pending_input(self) -> deque[events.Event]:
        return deque()

    async def on_event(self, event: events.Event) -> None:
        """Put input from the terminal behind earlier input."""
        if not isinstance(event, events.Key | events.Paste) or event.is_forwarded:
            await super().on_event(event)
        elif event.time < self._discards_until or len(self._pending_input) == _PENDING_MAX:
            # The rest goes, too: a final enter would submit a text that lacks its middle.
            self._discards_until = event.time + _PAUSE_SECONDS
            if self._pending_input:
                self._pending_input.clear()
                self.notify("Too many keystrokes at once: input was discarded.", severity="error")
        else:
            self._pending_input.append(event)
            if self.last_input is None or self.last_input.done():
                self.last_input = asyncio.create_task(self._deliver_pending())

    async def _deliver_pending(self) -> None:
        while self._pending_input and self.is_running and self.screen_stack:
            await self._deliver(self._pending_input.popleft())

    async def _deliver(self, event: events.Event) -> None:
        await super().on_event(event)
        is_character = isinstance(event, events.Key) and event.is_printable
        if is_character and isinstance(self.focused, Input | TextArea):
            # The queue of the field keeps the order, and waiting would redraw for each character.
            return
        for _ in range(_PASSES):
            target = (self.focused or self.screen) if self.screen_stack else self
            for node in target.ancestors_with_self:
                reached = asyncio.Event()
                if node.call_later(reached.set):
                    with suppress(TimeoutError):
                        async with asyncio.timeout(_WIDGET_TIMEOUT_SECONDS):
                            await reached.wait()
