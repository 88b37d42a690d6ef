"""The Vaylix server: durable, encrypted key/value storage that speaks VTP2.

`compose(settings)` makes a `Server`; `hookimpl` marks what a plugin contributes to one.
"""

from __future__ import annotations

# Not imported from `typing`, which would delay the command's signal handlers: see `cli.entry`.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from vaylix_server.app.process import run_server
    from vaylix_server.app.server import Server, compose
    from vaylix_server.errors import PluginError, ServerError, SettingsError, StartupError
    from vaylix_server.hookspecs import hookimpl
    from vaylix_server.settings import Settings

    __version__: str

__all__ = [
    "PluginError",
    "Server",
    "ServerError",
    "Settings",
    "SettingsError",
    "StartupError",
    "__version__",
    "compose",
    "hookimpl",
    "run_server",
]

# Imported lazily: the command installs its signal handlers before the slow imports.
_LAZY_EXPORTS = {
    "PluginError": ("errors", "PluginError"),
    "Server": ("app.server", "Server"),
    "ServerError": ("errors", "ServerError"),
    "Settings": ("settings", "Settings"),
    "SettingsError": ("errors", "SettingsError"),
    "StartupError": ("errors", "StartupError"),
    "__version__": ("status.info", "SERVER_VERSION"),
    "compose": ("app.server", "compose"),
    "hookimpl": ("hookspecs", "hookimpl"),
    "run_server": ("app.process", "run_server"),
}


def __getattr__(name: str) -> object:
    """Return a public name."""
    if name not in _LAZY_EXPORTS:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from importlib import import_module  # noqa: PLC0415  # As above.

    module, attribute = _LAZY_EXPORTS[name]
    found: object = getattr(import_module(f"{__name__}.{module}"), attribute)
    globals()[name] = found
    return found


def __dir__() -> list[str]:
    """Return the public names, loaded or not."""
    return sorted({*globals(), *__all__})
