"""Selects the form of a table: native where that module was built, unless `VAYLIX_PURE=1`.

The *table* maps each key to its entry in memory. Its *native* form is written in C.
"""

from __future__ import annotations

import os
from importlib import import_module
from typing import TYPE_CHECKING, Final

from vaylix_storage.keyspace._dict_table import DictTable

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_storage.keyspace._table import Table


def _native_form() -> Callable[[], Table] | None:
    if os.environ.get("VAYLIX_PURE", "") not in ("", "0"):
        return None
    try:
        module = import_module("vaylix_storage.keyspace.native._native")
    except ImportError:
        return None
    form: Callable[[], Table] = module.NativeTable
    return form


_NATIVE_FORM: Final = _native_form()
IS_NATIVE: Final = _NATIVE_FORM is not None

# About how many bytes of memory an entry takes besides its key and value. An expiry adds 25 bytes
# in the native table, and 110 in the pure Python one.
ENTRY_OVERHEAD_BYTES: Final = 80 if IS_NATIVE else 180
# About how many bytes of memory each key takes in the sorted index for prefix reads. The index
# stores one pointer for each key, in blocks that may be half empty. With a native table it also
# stores a copy of the key, which this estimate assumes to be short.
INDEX_BYTES_PER_KEY: Final = 80 if IS_NATIVE else 16


def new_table(*, native: bool | None = None) -> Table:
    """Return an empty table: native if possible, unless `native` names the form."""
    if native is False or (native is None and not IS_NATIVE):
        return DictTable()
    if _NATIVE_FORM is None:
        raise ValueError("the native module is not built here, or VAYLIX_PURE is set")
    return _NATIVE_FORM()
