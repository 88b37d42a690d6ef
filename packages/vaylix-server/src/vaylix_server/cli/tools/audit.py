"""`vaylix audit`: verify the audit log, and print its newest records."""

from __future__ import annotations

import bz2
import fileinput
import gzip
import os
import sys
import time
import zlib
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click
from click.core import ParameterSource

from vaylix_audit import (
    GENESIS,
    ChainHead,
    HmacSigner,
    check_log,
    decode_record,
    encode_record,
    finished_logs,
    problem_error,
    read_records,
    verify_copy,
    verify_file,
)
from vaylix_audit.errors import (
    AuditError,
    BrokenChainError,
    InvalidLineError,
    InvalidTextError,
    LostRecordsError,
)
from vaylix_protocol.internal import say
from vaylix_server.audit.key import KEY_NAME, signing_key
from vaylix_server.audit.outside_rotation import rotation_remedy
from vaylix_server.cli.tools._common import (
    EXIT_CORRUPT,
    EXIT_FAILURE,
    PathOption,
    data_dir_option,
    emit,
)
from vaylix_server.errors import StartupError
from vaylix_server.settings.quoting import read_path

if TYPE_CHECKING:
    from io import BufferedIOBase
    from os import PathLike


_VERIFY_ERRORS: Final = (AuditError, OSError, StartupError)
_VERIFY_ATTEMPTS: Final = 10
# How long a rotation may take from its rename to the new log.
_ROTATION_SECONDS: Final = 0.2

log_path_option = click.option(
    "--audit-log-path",
    type=PathOption(),
    envvar="VAYLIX_AUDIT_LOG_PATH",
    help="Path of the audit log; audit.log in the data directory when unset.",
)


@click.group()
def audit() -> None:
    """Verify or read the audit log, even while the server runs."""


@audit.command("verify")
@partial(data_dir_option, unless="copies")
@log_path_option
@click.argument("copies", nargs=-1, type=click.Path(dir_okay=False, allow_dash=True))
def verify_command(data_dir: Path, audit_log_path: Path | None, copies: tuple[str, ...]) -> None:
    """Verify the hash chain and the signed checkpoints.

    Covers rotated files too. Exits with 8 if the log was modified.

    With COPIES, verifies these files from the receiver of --audit-sink instead;
    `-` is standard input.
    """
    if copies:
        _verify_copies(tuple(read_path(copy, "COPIES") for copy in copies))
        return
    path = audit_log_path or data_dir / "audit.log"
    verifier = _LogVerifier(path, data_dir / KEY_NAME)
    try:
        results = verifier.verify()
    except _VERIFY_ERRORS as error:
        is_broken = isinstance(error, BrokenChainError | InvalidTextError)
        say(_explained(error, path, verifier.files))
        sys.exit(EXIT_CORRUPT if is_broken else EXIT_FAILURE)
    for name, value in results.items():
        emit(f"{name}={value}")


class _LogVerifier:
    """Verifies the files of a log, which its server may rotate or remove meanwhile."""

    def __init__(self, path: Path, key_path: Path) -> None:
        self._path = path
        self._key_path = key_path
        self.files = [path]
        # The end of each rotated file that has passed, so that another attempt need not read it.
        self._heads: dict[tuple[Path, ChainHead], ChainHead] = {}

    def verify(self) -> dict[str, object]:
        """Return the lines of the report. Raise an error that no rotation explains."""
        for _ in range(_VERIFY_ATTEMPTS - 1):
            listing = self._listing()
            try:
                return self._attempt()
            except _VERIFY_ERRORS:
                time.sleep(_ROTATION_SECONDS)
                if self._listing() == listing:
                    raise
        return self._attempt()

    def _listing(self) -> tuple[list[Path], bool]:
        return finished_logs(self._path), self._path.exists()

    def _attempt(self) -> dict[str, object]:
        path = self._path
        self.files = [*finished_logs(path), path]
        first = base = _base_of(self.files[0])
        for file in self.files:
            base = self._heads.get((file, base)) or self._verify_file(file, base)
        check = check_log(path, signer=HmacSigner(signing_key(self._key_path, create=False)))
        return {
            "records": base.sequence - first.sequence,
            "files": len(self.files),
            "last_sequence": base.sequence,
            "last_hash": base.event_hash,
            "without_checkpoint": check.unprotected_count,
        }

    def _verify_file(self, file: Path, base: ChainHead) -> ChainHead:
        report, is_rotated = verify_file(file, base=base), file != self._path
        if report.problem is not None and (is_rotated or not report.problem.looks_torn):
            raise problem_error(report.problem, file)
        head = ChainHead(report.head.sequence, report.head.event_hash, 0)
        if is_rotated:
            self._heads[file, base] = head
        return head


def _open_copy(name: str | bytes | PathLike[str] | PathLike[bytes], _mode: str) -> BufferedIOBase:
    # `fileinput.hook_compressed` fails for an uncompressed file on Debian 12's Python 3.11.2.
    path = Path(os.fsdecode(name))
    if path.suffix == ".gz":
        return gzip.open(path, "rb")
    return bz2.open(path, "rb") if path.suffix == ".bz2" else path.open("rb")


def _verify_copies(files: tuple[str, ...]) -> None:
    sources = map(click.get_current_context().get_parameter_source, ("data_dir", "audit_log_path"))
    if ParameterSource.COMMANDLINE in sources:
        raise click.UsageError("Name either the files of a receiver or a server's log, not both.")
    try:
        with fileinput.FileInput(files, mode="rb", openhook=_open_copy) as lines:
            chains = verify_copy(lines)
    except (AuditError, OSError, EOFError, zlib.error) as error:
        raise click.ClickException(f"cannot read the copy: {error}") from None
    if not chains:
        raise click.ClickException(
            "no audit record found; lines must end with the JSON as sent, and only a file whose "
            "name ends in .gz or .bz2 may be compressed"
        )
    for chain in chains:
        log = f"log={chain.log_id or '-'}"
        if chain.problem is not None:
            say(f"SRV-028 {log}: {chain.problem}; compare with the server's log")
        emit(
            f"{log} records={chain.last - chain.first + 1} first_sequence={chain.first} "
            f"last_sequence={chain.last} last_hash={chain.last_hash}"
        )
    if any(chain.problem for chain in chains):
        sys.exit(EXIT_CORRUPT)


def _explained(error: Exception, log: Path, files: list[Path]) -> str:
    """Return the text of an error, with the remedy for a rotation if a file shows one."""
    suspects = [log] if isinstance(error, LostRecordsError) else files
    remedy = next(filter(None, (rotation_remedy(error, log, file) for file in suspects)), None)
    if remedy is None:
        return str(error)
    what = f"{error.path}: {error.message}" if isinstance(error, AuditError) else error
    return f"{what}; {remedy}"


def _base_of(path: Path) -> ChainHead:
    """Return the position before the first record of a file: older files may have been removed.

    Whether the newest file begins where it should is known from the checkpoints.
    """
    with path.open("rb") as file:
        line = file.readline()
    try:
        first = decode_record(line)
    except InvalidLineError:
        return GENESIS
    return ChainHead(first.sequence - 1, first.previous_hash, 0)


@audit.command("tail")
@data_dir_option
@log_path_option
@click.option(
    "--count",
    "-n",
    type=click.IntRange(1),
    default=20,
    show_default=True,
    help="Number of records.",
)
def tail_command(data_dir: Path, audit_log_path: Path | None, count: int) -> None:
    """Print the newest records, one JSON object per line."""
    path = audit_log_path or data_dir / "audit.log"
    try:
        records = read_records(path, count=count)
    except AuditError as error:
        say(_explained(error, path, [path]))
        sys.exit(EXIT_FAILURE)
    for record in records:
        emit(encode_record(record).decode().rstrip("\n"))
