"""Finds the objects that only the garbage collector would free."""

from __future__ import annotations

import gc
from collections import Counter
from contextlib import contextmanager
from types import FrameType, FunctionType


@contextmanager
def cyclic_garbage():
    """Yield a counter, which afterwards names the objects of Vaylix that the block left in cycles.

    Those are its instances, closures and frames, also if the cycle of a library holds them.
    """
    found = Counter()
    gc.collect()
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        yield found
        gc.collect()
        found.update(name for name in map(_name, gc.garbage) if name.startswith("vaylix"))
    finally:
        gc.set_debug(0)
        gc.garbage.clear()


def _name(item) -> str:
    if isinstance(item, FrameType):
        return f"{item.f_globals.get('__name__')}.{item.f_code.co_qualname}:{item.f_lineno}"
    named = item if isinstance(item, FunctionType) else type(item)
    return f"{named.__module__}.{named.__qualname__}"
