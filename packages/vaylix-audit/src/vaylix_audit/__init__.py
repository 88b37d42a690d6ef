"""The audit log of Vaylix: hash-chained records, their verifier, and signed checkpoints.

Needs the standard library only. Callers can replace the clock, the file system and the signer. The
format of the log is that of Vaylix 0.9, byte for byte.
"""

from vaylix_audit._chain import (
    GENESIS,
    ChainHead,
    ChainProblem,
    ChainReport,
    problem_error,
    verify_chain,
)
from vaylix_audit._checkpoint_names import checkpoints_path
from vaylix_audit._checkpoints import KEY_BYTES, Checkpoint, HmacSigner, Signer
from vaylix_audit._copies import CopiedChain, verify_copy
from vaylix_audit._event import (
    GENESIS_HASH,
    NIL_REQUEST,
    AuditEvent,
    AuditRecord,
    AuditStatus,
    decode_record,
    encode_record,
    hash_record,
)
from vaylix_audit._files import File, FileSystem, RealFileSystem
from vaylix_audit._inspection import LogCheck, check_log, verify_file
from vaylix_audit._log import AuditLog, OpenReport
from vaylix_audit._query import AuditQuery
from vaylix_audit._reading import read_lines, read_records
from vaylix_audit._rotation import finished_logs
from vaylix_audit._search import SearchPage, search_records
from vaylix_audit._template import EventTemplate, Occurrence, chain_occurrences

__all__ = [
    "GENESIS",
    "GENESIS_HASH",
    "KEY_BYTES",
    "NIL_REQUEST",
    "AuditEvent",
    "AuditLog",
    "AuditQuery",
    "AuditRecord",
    "AuditStatus",
    "ChainHead",
    "ChainProblem",
    "ChainReport",
    "Checkpoint",
    "CopiedChain",
    "EventTemplate",
    "File",
    "FileSystem",
    "HmacSigner",
    "LogCheck",
    "Occurrence",
    "OpenReport",
    "RealFileSystem",
    "SearchPage",
    "Signer",
    "chain_occurrences",
    "check_log",
    "checkpoints_path",
    "decode_record",
    "encode_record",
    "finished_logs",
    "hash_record",
    "problem_error",
    "read_lines",
    "read_records",
    "search_records",
    "verify_chain",
    "verify_copy",
    "verify_file",
]
