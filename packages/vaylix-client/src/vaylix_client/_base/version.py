"""The version of the distribution; a test compares the two.

Asking `importlib.metadata` would take a tenth of the time of a short program.
"""

from __future__ import annotations

from typing import Final

VERSION: Final = "0.20.0"
