"""Lua scripts need lupa, which the session `newest` leaves out."""

from importlib.util import find_spec

import pytest

needs_lua = pytest.mark.skipif(find_spec("lupa") is None, reason="lupa is not installed")
