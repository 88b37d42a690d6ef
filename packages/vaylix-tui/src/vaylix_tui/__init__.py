"""The terminal console `vaylix-tui`, and the building blocks of plugin panels.

A plugin adds screens through the entry point group `vaylix.tui`; see `hookspecs`.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from vaylix_tui.hookspecs import hookimpl
    from vaylix_tui.screens.acts import Action
    from vaylix_tui.screens.base import ConsoleScreen
    from vaylix_tui.screens.panel import Panel, PanelContext
    from vaylix_tui.screens.table import TableScreen
    from vaylix_tui.widgets.rows import Column, Row, Rows

    __version__: str

__all__ = [
    "Action",
    "Column",
    "ConsoleScreen",
    "Panel",
    "PanelContext",
    "Row",
    "Rows",
    "TableScreen",
    "__version__",
    "hookimpl",
]

# Imported lazily, so that Ctrl-C can end the command cleanly while it starts.
_MODULES = {
    "Action": "vaylix_tui.screens.acts",
    "Column": "vaylix_tui.widgets.rows",
    "ConsoleScreen": "vaylix_tui.screens.base",
    "Panel": "vaylix_tui.screens.panel",
    "PanelContext": "vaylix_tui.screens.panel",
    "Row": "vaylix_tui.widgets.rows",
    "Rows": "vaylix_tui.widgets.rows",
    "TableScreen": "vaylix_tui.screens.table",
    "hookimpl": "vaylix_tui.hookspecs",
}


def __getattr__(name: str) -> object:
    """Return a public name."""
    if name == "__version__":
        return import_module("importlib.metadata").version("vaylix-tui")
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(_MODULES[name]), name)
