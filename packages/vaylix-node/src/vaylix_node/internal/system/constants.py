"""Limits and stored names that a standalone server shares with the members of a cluster."""

from typing import Final

NODE_ID_BYTES_MAX: Final = 255
# The first section of a snapshot that a member has taken; it holds `Driver.describe_entry`.
ENTRY: Final = "entry"
