# cython: language_level=3, auto_pickle=False
"""The native table and executor: one module, so that the calls between the two are inlined."""

from vaylix_storage.keyspace.native.table cimport *

include "table.pxi"
include "summary.pxi"
include "iteration.pxi"
include "executor.pxi"
