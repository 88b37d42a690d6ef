"""How this copy of the package was built."""

from __future__ import annotations

from typing import Final

from vaylix_protocol import _frames

# True if mypyc has compiled the performance-critical modules; false if they run as plain Python.
IS_COMPILED: Final = not str(_frames.__file__).endswith(".py")
