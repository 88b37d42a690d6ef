"""Every setting of the server: its name, unit, default, limits and what it does.

Each module holds one section of `--help`. A new field in one of them automatically becomes a flag
and an environment variable.
"""

from vaylix_server.settings._settings import Settings
from vaylix_server.settings.kinds import Choice, Number, PathText, Switch, Text
from vaylix_server.settings.reading import (
    Configuration,
    flag_of,
    read_configuration,
    settings_from_text,
    variable_of,
)

__all__ = [
    "Choice",
    "Configuration",
    "Number",
    "PathText",
    "Settings",
    "Switch",
    "Text",
    "flag_of",
    "read_configuration",
    "settings_from_text",
    "variable_of",
]
