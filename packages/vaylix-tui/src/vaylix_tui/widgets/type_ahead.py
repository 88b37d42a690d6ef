"""Delivers keys one at a time, also if they arrive together.

Textual routes a key when it arrives, although an earlier key may still move the focus. It also
inserts characters ahead of earlier editing keys, whose bindings run in the application's queue.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from textual import events
from textual.app import App
from textual.widgets import Input, TextArea

# A widget that is removed may never work off its queue.
_WIDGET_TIMEOUT_SECONDS: Final = 1.0
# One pass each for the key, the message that it causes, and the focus of a new screen.
_PASSES: Final = 3


class TypeAheadApp(App[None]):
    """Holds a key or a pasted text back until the previous one has taken effect."""

    last_input: asyncio.Task[None] | None = None
    """Ends when all input so far has taken effect."""

    async def on_event(self, event: events.Event) -> None:
        """Put input from the terminal behind earlier input."""
        if isinstance(event, events.Key | events.Paste) and not event.is_forwarded:
            self.last_input = asyncio.create_task(self._deliver(event, self.last_input))
        else:
            await super().on_event(event)

    async def _deliver(self, event: events.Event, previous: asyncio.Task[None] | None) -> None:
        if previous is not None:
            await asyncio.wait([previous])
        if not (self.is_running and self.screen_stack):
            return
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
