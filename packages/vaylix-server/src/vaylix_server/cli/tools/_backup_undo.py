"""The command lines that `export --deleted-since` recommends if a database lacks the period."""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING

import click
from click.core import ParameterSource

from vaylix_server.backups.continuous.catalog import time_text
from vaylix_server.backups.continuous.recovery.periods import LateBeginningError, periods_between
from vaylix_server.backups.continuous.recovery.predecessors import (
    Predecessor,
    predecessors,
    written_since,
)
from vaylix_server.backups.continuous.recovery.waiting import end_ms
from vaylix_server.backups.continuous.suspects import find_suspects
from vaylix_server.cli.tools._config_file import config_path

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from vaylix_server.backups.continuous.catalog import Database
    from vaylix_server.backups.continuous.files import BackupFiles
    from vaylix_server.backups.continuous.recovery.periods import MissingChangesError


def remedy_with_exports(
    error: MissingChangesError,
    files: BackupFiles,
    databases: Mapping[str, Database],
    name: str,
    since_ms: int,
) -> str:
    """Return the remedy for an export of a database, with the periods of its predecessors."""
    written = written_since(databases, since_ms)
    earlier = [
        line
        for predecessor in predecessors(databases, name)
        if predecessor.database.name in written
        for line in _exports_of(predecessor, files, since_ms)
    ]
    if not isinstance(error, LateBeginningError):
        assert error.remedy is not None
        return "\n  ".join((error.remedy, *earlier))
    first = time_text(error.first_ms)
    line = _export_line(deleted_since=first)
    if not earlier:
        return (
            "no export brings back the keys that were removed before that time; for those removed "
            f"later, replace the export with this one:\n  {line}"
        )
    introduction = (
        "the earlier changes are in the database that its data come from. Replace the export with "
        "each of the following, in this order; each has only the keys of its period:"
    )
    own = (f"removed since {first}:", f"  {line}") if name in written else ()
    return "\n  ".join((introduction, *own, *earlier))


def _exports_of(predecessor: Predecessor, files: BackupFiles, since_ms: int) -> Iterator[str]:
    """Yield a heading and a command line for each period without a gap, the latest first."""
    database, until_ms = predecessor
    last_ms = end_ms(database) if until_ms is None else until_ms
    periods = periods_between(database, since_ms, last_ms, find_suspects(files, database))
    for period in reversed(periods):
        first, last = map(time_text, period)
        # The last entries of a database can be later than its last restorable time.
        is_open = until_ms is None and period.last_ms == last_ms
        to_time = None if is_open else last
        line = _export_line(
            deleted_since=first, to_time=to_time, database=database.name, chain=None
        )
        yield f"removed from {first} to {last}, in an earlier database:"
        yield f"  {line}"


def _export_line(**changes: str | None) -> str:
    """Return the running export as it was typed, but with some flags set, or removed by None."""
    context, words = click.get_current_context(), ["vaylix", "backup", "export"]
    if (config := config_path(context)) is not None:
        words += "--config", config
    typed = {
        name: value
        for name, value in context.params.items()
        if context.get_parameter_source(name) is ParameterSource.COMMANDLINE
    }
    for name, value in (typed | changes).items():
        if value is not None:
            flag = f"--{name.replace('_', '-')}"
            words += (flag,) if value is True else (flag, str(value))
    return shlex.join(words)
