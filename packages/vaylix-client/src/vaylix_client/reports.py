"""Clients, slow commands and backups of several nodes, merged for shell and console. Pure."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Generic, NamedTuple, TypeVar
from urllib.parse import unquote

from vaylix_protocol import reasons
from vaylix_protocol.clients import client_fields

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence


_Row = TypeVar("_Row")
_BACKUP_PROBLEMS: Final = (reasons.BACKUP_FAILED, reasons.BACKUP_HISTORY_LOST)


class NodeReply(NamedTuple):
    """What one node contributes to a report.

    `health` is its reply to HEALTH, and `entries` its reply to the report's command, such as SHOW
    CLIENTS. If that reply is missing, `failure` says why.
    """

    node: str
    health: Mapping[str, str]
    entries: Mapping[str, str]
    failure: str = ""


@dataclass(frozen=True)
class Report(Generic[_Row]):
    """A report: a `summary` in one sentence, its `rows`, and `notes` for the user.

    The notes say, for example, which nodes are missing from the rows, and why.
    """

    summary: str
    rows: Sequence[_Row]
    notes: Sequence[str]


class ClientRow(NamedTuple):
    """One client connection of a node.

    `id` is unique only within that node. `port` is the name of the protocol, not a number.
    `unread_bytes` is the size of the replies that the client has not read yet.
    """

    node: str
    id: int
    name: str | None
    user: str
    port: str | None
    address: str | None
    requests_per_second: float | None
    requests: int | None
    age_seconds: float | None
    idle_seconds: float | None
    last_command: str | None
    unread_bytes: int | None


class SlowRow(NamedTuple):
    """A slow command, or several of one connection that were answered together at `time_ms`.

    A command is slow if it took longer than the server's threshold for SHOW SLOW. `requests` is the
    number of commands, and `command` the name of the last one. `time_ms` is in Unix milliseconds.
    `name`, `user`, `port` and `address` describe the connection, as in `ClientRow`. `key` is a key
    of `command` as text, if the asking user may read it. The server escapes and shortens it.
    """

    node: str
    id: int
    time_ms: int
    duration_ms: float
    command: str
    requests: int
    name: str
    user: str
    port: str
    address: str
    key: str | None = None


class BackupRow(NamedTuple):
    """The state of a node's continuous backup, which it uploads to `--backup-url`.

    `lag_seconds` is the time since the backup last held all acknowledged writes. If it has not held
    them since the node started, it is the time since that start. `oldest_time` and `newest_time`
    bound the period that can be restored, in the format of `vaylix backup restore --to-time`.
    """

    node: str
    lag_seconds: int
    oldest_time: str | None
    newest_time: str | None


class DumpRow(NamedTuple):
    """A dump in the backup directory of a node.

    `manifest` is `fits` if the dump has the length that the file `NAME.manifest.json` beside it
    states, `differs` if not, and `missing` if that file is absent, inaccessible or malformed.
    `time_ms`, the time of creation in Unix milliseconds, and `keys`, the number of keys, come from
    that file. They are None if it is `missing`.
    """

    node: str
    file: str
    time_ms: int | None
    keys: int | None
    size_bytes: int | None
    manifest: str


def clients_report(replies: Sequence[NodeReply]) -> Report[ClientRow]:
    """Merge replies to SHOW CLIENTS; the connection with most requests per second is first."""
    rows = [
        ClientRow(
            node=node,
            id=number,
            name=fields.get("name"),
            user=fields["user"],
            port=fields.get("port"),
            address=fields.get("address"),
            requests_per_second=_decimal(fields.get("rate")),
            requests=_integer(fields.get("requests")),
            age_seconds=_decimal(fields.get("age")),
            idle_seconds=_decimal(fields.get("idle")),
            last_command=fields.get("last"),
            unread_bytes=_integer(fields.get("waiting")),
        )
        for node, number, fields in _numbered(replies)
    ]
    rows.sort(key=lambda row: (row.requests_per_second or 0, row.requests or 0), reverse=True)
    omitted = sum(int(reply.entries.get("more", 0)) for reply in replies)
    summary = _counted(len(rows) + omitted, "connection", replies)
    summary += f", {omitted} not listed" if omitted else ""
    # A pool spreads the load of one program over many rows.
    rates: defaultdict[str, float] = defaultdict(float)
    for row in rows:
        rates[_program(row)] += row.requests_per_second or 0
    if any(rates.values()):
        busiest = max(rates, key=rates.__getitem__)
        summary += f"; {busiest[:40]} sends {rates[busiest]:.0f}/s"
    return Report(summary, rows, _omissions(replies))


def slow_report(replies: Sequence[NodeReply]) -> Report[SlowRow]:
    """Merge replies to SHOW SLOW, the newest first by the clock of each node."""
    rows = [
        SlowRow(
            node,
            number,
            int(fields["time_ms"]),
            int(fields["duration_us"]) / 1000,
            fields["command"],
            int(fields["count"]),
            **{name: fields[name] for name in ("name", "user", "port", "address")},
            key=unquote(fields.get("key", "")) or None,
        )
        for node, number, fields in _numbered(replies)
    ]
    rows.sort(key=lambda row: row.time_ms, reverse=True)
    return Report(_counted(len(rows), "slow command", replies), rows, _omissions(replies))


def backups_report(replies: Sequence[NodeReply]) -> Report[BackupRow]:
    """Describe the continuous backup of each node, from the `health` of its `NodeReply`.

    `replies` are those to SHOW BACKUPS; `dump_rows` lists the dumps in them.
    """
    healths = {reply.node: reply.health for reply in replies if reply.health}
    rows = [
        BackupRow(node, lag, health.get("backup_from"), health.get("backup_to"))
        for node, health in healths.items()
        if (lag := _integer(health.get("backup_lag_seconds"))) is not None
    ]
    remarks = {node: _backup_remark(health) for node, health in healths.items() if rows}
    notes = _omissions(replies) + _grouped(remarks)
    if any("data_engine" in health for health in healths.values()):
        has_dumps = any(_offers(health, "dump_download") for health in healths.values())
        means = "BACKUP or its tools" if has_dumps else "its tools"
        return Report(f"A data engine keeps the keys; back them up with {means}", rows, notes)
    if not rows:
        return Report("No continuous backup; --backup-url starts one", rows, notes)
    # Without a restorable time, the lag of a node is only its uptime.
    usable = [row for row in rows if row.newest_time]
    if not usable:
        return Report("Continuous backup: nothing is known to be restorable", rows, notes)
    summary = f"Continuous backup: {min(row.lag_seconds for row in usable)} s behind"
    if times := [time for row in rows for time in (row.oldest_time, row.newest_time) if time]:
        summary += f"\nRestores from {min(times)} to {max(times)}"
    return Report(summary, rows, notes)


def dump_rows(replies: Sequence[NodeReply]) -> list[DumpRow]:
    """Merge replies to SHOW BACKUPS, the newest first."""
    rows = []
    for reply in replies:
        for file, text in reply.entries.items():
            fields = dict(part.partition("=")[::2] for part in text.split())
            time, keys, size = (
                _integer(fields.get(k)) for k in ("created_at_ms", "entries", "bytes")
            )
            rows.append(
                DumpRow(reply.node, file, time, keys, size, fields.get("manifest", "unknown"))
            )
    return sorted(rows, key=lambda row: -(row.time_ms or 0))


def _program(row: ClientRow) -> str:
    """Return the name of a client, or its host if it has chosen none."""
    if row.name and row.name != "vaylix-client":
        return row.name
    return (row.address or "").rsplit(":", 1)[0]


def _backup_remark(health: Mapping[str, str]) -> str:
    if "backup_lag_seconds" not in health:
        return "no continuous backup"
    problems = reasons.split(health.get("reason", ""))
    return reasons.join(text for name, text in problems.items() if name in _BACKUP_PROBLEMS)


def _offers(health: Mapping[str, str], extension: str) -> bool:
    return extension in health.get("extensions", "").split(",")


def _omissions(replies: Sequence[NodeReply]) -> list[str]:
    """Say which nodes are missing from a report, and why."""
    notes = _grouped({node: f"not listed: {failure}" for node, _, _, failure in replies if failure})
    if len(replies) == 1 and "data_engine" in replies[0].health:
        notes.append("Other servers of the data engine are listed only if the URL names them")
    return notes


def _grouped(remarks: Mapping[str, str]) -> list[str]:
    """Return each remark once, behind the nodes that it is about."""
    return [
        f"{', '.join(node for node in remarks if remarks[node] == remark)}: {remark}"
        for remark in dict.fromkeys(filter(None, remarks.values()))
    ]


def _numbered(replies: Sequence[NodeReply]) -> Iterator[tuple[str, int, dict[str, str]]]:
    for reply in replies:
        for key, text in reply.entries.items():
            if key.isdecimal():
                yield reply.node, int(key), client_fields(text)


def _counted(count: int, noun: str, replies: Sequence[NodeReply]) -> str:
    nodes = [reply.node for reply in replies if not reply.failure]
    if not nodes:
        return f"No node lists its {noun}s"
    where = nodes[0] if len(nodes) == 1 else f"{len(nodes)} nodes"
    return f"{count} {noun}{'s' * (count != 1)} at {where}"


def _integer(text: str | None) -> int | None:
    return int(text) if text and text.isdecimal() else None


def _decimal(text: str | None) -> float | None:
    return float(text) if text else None
