"""Discovery of the panels that installed plugins provide."""

from __future__ import annotations

from dataclasses import dataclass, field
from importlib.metadata import EntryPoint, entry_points
from typing import TYPE_CHECKING, Final

import pluggy

from vaylix_tui import hookspecs
from vaylix_tui.screens.panel import Panel

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable


ENTRY_POINT_GROUP: Final = "vaylix.tui"


@dataclass(frozen=True, kw_only=True)
class Panels:
    """The loaded panels. A plugin that failed is left out, and `problems` names it."""

    panels: tuple[Panel, ...] = ()
    problems: tuple[str, ...] = field(default=())


def load_panels(
    installed: Callable[[], Iterable[EntryPoint]] = lambda: entry_points(group=ENTRY_POINT_GROUP),
) -> Panels:
    """Load the plugins that are installed, sorted by name."""
    panels: list[Panel] = []
    problems: list[str] = []
    for entry in sorted(installed(), key=lambda entry: entry.name):
        try:
            panels += _panels_of(entry)
        except (Exception, SystemExit) as error:  # noqa: BLE001 - a plugin may fail in any way
            distribution = "unknown" if entry.dist is None else entry.dist.name
            why = f"{type(error).__name__}: {error}"
            problems.append(f"panel {entry.name} of {distribution} is disabled: {why}")
    return Panels(panels=tuple(panels), problems=tuple(problems))


def _panels_of(entry: EntryPoint) -> list[Panel]:
    """Return the panels of one plugin. A manager for each plugin isolates failures."""
    manager = pluggy.PluginManager(hookspecs.PROJECT_NAME)
    manager.add_hookspecs(hookspecs)
    manager.register(entry.load(), entry.name)
    # An unknown hook name would otherwise register silently and never be called.
    manager.check_pending()
    panels = [panel for found in manager.hook.vaylix_tui_panels() for panel in found]
    for panel in panels:
        if not isinstance(panel, Panel):
            raise TypeError(f"{panel!r} is not a Panel")
    return panels
