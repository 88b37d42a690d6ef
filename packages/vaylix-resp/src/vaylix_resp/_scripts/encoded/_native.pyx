# cython: language_level=3, boundscheck=False, wraparound=False, cdivision=True, auto_pickle=False
"""Scripts from the input to READ, to the worker's `Batch`, to ATOMIC, and to their replies.

`_native.pyi` documents the classes.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.long cimport PyLong_AsLongLongAndOverflow
from cpython.mem cimport PyMem_Free, PyMem_Malloc
from libc.stdint cimport *
from libc.string cimport memcpy, memset

from vaylix_protocol import FRAME_BYTES_MAX
from vaylix_resp._commands.databases import PREFIXES
from vaylix_resp._direct.translation import as_if_direct
from vaylix_resp._scripts.batches import COMMAND_SOURCE
from vaylix_resp._scripts.cache import digest_of
from vaylix_resp._scripts.process import InvalidResultError
from vaylix_resp._wire.values import Error, encode

include "../../_direct/runs/output.pxi"
include "../../_direct/runs/arguments.pxi"
include "../../_direct/runs/commands.pxi"
include "../../_direct/runs/hashes.pxi"
include "../../_direct/runs/replies.pxi"
include "calls.pxi"
include "entries.pxi"
include "answers.pxi"
include "batch.pxi"
