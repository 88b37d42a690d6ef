"""Whether this copy of the package was compiled."""

from __future__ import annotations

from typing import Final

from vaylix_storage.format import _segment_format

# Whether the hot modules are extension modules, made by mypyc, or run as they are written.
IS_COMPILED: Final = not str(_segment_format.__file__).endswith(".py")
