"""Whether this copy of the package was compiled."""

from __future__ import annotations

from typing import Final

from vaylix_storage.format import _segment_format

# True if mypyc has compiled the performance-critical modules; False if they run as plain Python.
IS_COMPILED: Final = not str(_segment_format.__file__).endswith(".py")
