"""The `report` command: asks all nodes for their clients, slow commands or backups."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from vaylix_client import reports
from vaylix_client.blocking import Client
from vaylix_client.errors import ClientError, ServerError
from vaylix_client.internal.all_nodes import reply_seconds
from vaylix_client.internal.audit_search import shown_time
from vaylix_client.shell._reports import aligned, member_addresses, paragraphs
from vaylix_client.url import split_address

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from vaylix_client._base.settings import Settings
    from vaylix_client._call import Call
    from vaylix_client.shell._screen import Screen

    _Merge = Callable[[Sequence[reports.NodeReply]], reports.Report[Any]]


# So that a node that hangs does not hold up the report.
_CONNECT_SECONDS: Final = 5.0
_NAME_WIDTH_MAX: Final = 32
# The titles of the fields that a table shows; JSON has all fields.
_COLUMNS: Final = {
    "clients": "REQ/S=requests_per_second NAME USER PORT NODE ID ADDRESS",
    "slow": "TIME=time_ms MS=duration_ms COMMAND BATCH=requests NAME USER NODE KEY",
    "backups": "NODE LAG=lag_seconds FROM=oldest_time TO=newest_time",
    "dumps": "DUMP=file NODE WRITTEN=time_ms KEYS BYTES=size_bytes MANIFEST",
}
_TOPICS: Final[Mapping[str, tuple[Callable[[], Call[dict[str, str]]], _Merge]]] = {
    "clients": (Client.show_clients, reports.clients_report),
    "slow": (Client.show_slow, reports.slow_report),
    "backups": (Client.show_backups, reports.backups_report),
}


class Answer(NamedTuple):
    """The reply of a node, with the settings of a client that stays at that node."""

    reply: reports.NodeReply
    settings: Settings


def show_report(topic: str, settings: Settings, screen: Screen) -> None:
    """Write a report. Raise `ClientError` if the first node fails; others only get a note."""
    call, merge = _TOPICS[topic]
    answers, notes = ask_all(settings, call())
    replies = [answer.reply for answer in answers]
    report = merge(replies)
    notes += report.notes
    tables = {topic: [row._asdict() for row in report.rows]}
    if topic == "backups":
        tables["dumps"] = [row._asdict() for row in reports.dump_rows(replies)]
    parts = [_table(name, rows) for name, rows in tables.items() if rows]
    document = {"type": topic, "summary": report.summary, **tables, "notes": notes}
    screen.show_document(
        document, *paragraphs(report.summary.splitlines(), *parts, note_lines(notes))
    )


def note_lines(notes: Sequence[str]) -> list[str]:
    """Return the notes of a report as lines."""
    return [f"NOTE: {note}" for note in notes]


def ask_all(
    settings: Settings, call: Call[dict[str, str]] | None
) -> tuple[list[Answer], list[str]]:
    """Ask the servers of the settings, then the other members of their cluster.

    Return their answers, and notes. Without a call, the nodes are asked only for their HEALTH.
    """
    first = _at_first_server(settings)
    members, notes = {}, []
    with Client(first) as client:
        health = client.health()
        name = health.get("node_id", first.address)
        if call is None:
            reply = reports.NodeReply(name, health, {})
        elif call.command.opcode.name.lower() in health.get("extensions", "").split(","):
            reply = reports.NodeReply(name, health, client.execute(call))
        else:
            reply = reports.NodeReply(name, health, {}, "unsupported")
        try:
            if health.get("role") != "standalone":
                members = member_addresses(client.show_cluster())
        except ServerError as error:
            notes.append(f"Only the servers of the URL are listed: SHOW CLUSTER gets {error.code}")
    answers = [Answer(reply, first), *ask_other_hosts(settings, call, members)]
    return with_other_members(answers, call, members), notes


def with_other_members(
    answers: Sequence[Answer], call: Call[dict[str, str]] | None, members: Mapping[str, str]
) -> list[Answer]:
    """Also ask the members that have not been asked; return one answer of each node, by name."""
    rest = sorted(members.keys() - {answer.reply.node for answer in answers})
    ask = partial(_ask, _at_first_server(answers[0].settings), call)
    with ThreadPoolExecutor() as pool:
        answers = [*answers, *pool.map(ask, rest, [members[name] for name in rest])]
    # Several addresses may lead to one node. Its first reply counts, since a reload is no read.
    answers.sort(key=lambda answer: bool(answer.reply.failure))
    distinct = {answer.reply.node: answer for answer in reversed(answers)}
    return [distinct[name] for name in sorted(distinct)]


def ask_other_hosts(
    settings: Settings, call: Call[dict[str, str]] | None, members: Mapping[str, str]
) -> list[Answer]:
    """Ask the servers of the settings after the first. `members` has addresses by node name."""
    first = _at_first_server(settings)
    named = [replace(first, host=host, port=port).address for host, port in settings.other_hosts]
    names = {address: name for name, address in members.items()}
    ask = partial(_ask, first, call)
    with ThreadPoolExecutor() as pool:
        return list(pool.map(ask, [names.get(address, address) for address in named], named))


def _at_first_server(settings: Settings) -> Settings:
    """Return the settings of a client that stays at its node."""
    return replace(settings, other_hosts=(), recover=False)


def _ask(first: Settings, call: Call[dict[str, str]] | None, name: str, address: str) -> Answer:
    if first.socket_path is not None:
        why = "a local socket leads to one node; use --url"
        return Answer(reports.NodeReply(name, {}, {}, why), first)
    health: dict[str, str] = {}
    try:
        host, port = split_address(address)
        node = replace(first, host=host, port=port, connect_timeout_seconds=_CONNECT_SECONDS)
        node = replace(
            node, call_timeout_seconds=reply_seconds(None if call is None else call.command)
        )
        with Client(node) as client:
            health = client.health()
            name = health.get("node_id", name)
            entries = {} if call is None else client.execute(call)
            return Answer(reports.NodeReply(name, health, entries), node)
    except ClientError as error:
        return Answer(reports.NodeReply(name, health, {}, f"{error.message} ({error.code})"), first)


def _table(name: str, rows: Sequence[Mapping[str, object]]) -> list[str]:
    columns = [column.split("=") for column in _COLUMNS[name].split()]
    fields = [column[-1].lower() for column in columns]
    cells = ([_cell(field, row[field]) for field in fields] for row in rows)
    return aligned([[column[0] for column in columns], *cells])


def _cell(field: str, value: object) -> str:
    if field == "time_ms" and isinstance(value, int):
        return shown_time(value)
    if isinstance(value, float):
        return f"{value:.1f}"
    text = "-" if value is None or value == "" else str(value)
    return text[:_NAME_WIDTH_MAX] if field == "name" else text
