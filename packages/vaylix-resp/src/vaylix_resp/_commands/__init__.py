"""The commands on named keys, with Redis's meaning. Pure: the script worker imports it, too."""

# The native calls of scripts import it from here.
from vaylix_resp._commands._entries import LAST_BYTES_MAX

__all__ = ["LAST_BYTES_MAX"]
