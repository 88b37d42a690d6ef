"""The hook of the console. It is called once, at the start, and must not be a coroutine function.

A plugin is a module or object that a distribution names under the entry point group `vaylix.tui`:

    [project.entry-points."vaylix.tui"]
    busy = "vaylix_busy"
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import pluggy

if TYPE_CHECKING:
    from vaylix_tui.screens.panel import Panel

__all__ = ["PROJECT_NAME", "hookimpl", "hookspec"]

PROJECT_NAME = "vaylix_tui"

hookspec = pluggy.HookspecMarker(PROJECT_NAME)
hookimpl = pluggy.HookimplMarker(PROJECT_NAME)


@hookspec
def vaylix_tui_panels() -> list[Panel]:  # type: ignore[empty-body]
    """Return further screens for the console. Users open them with the digit keys 7 to 9.

    For example:

        @hookimpl
        def vaylix_tui_panels():
            return [Panel(name="busy", screen=BusyScreen)]
    """
