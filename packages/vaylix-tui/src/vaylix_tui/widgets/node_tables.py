"""The tables of the first screen: how each node serves, what it uses, and an engine's servers."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from rich.cells import cell_len

from vaylix_tui.facts.node import BACKUP_BEHIND_SECONDS, as_number
from vaylix_tui.facts.text import Grade, duration, entries, milliseconds, number, rate, size
from vaylix_tui.widgets.lines import DIM, GRADES
from vaylix_tui.widgets.rows import SPACING, Column, Row

if TYPE_CHECKING:
    from collections.abc import Sequence

    from vaylix_tui.facts.cluster import ClusterFacts, ListedServer
    from vaylix_tui.facts.node import NodeFacts


Table = tuple[tuple[Column, ...], list[Row]]
_Cell = str | tuple[str, str]

_METER_WIDTH: Final = 10
_METERS_FROM_WIDTH: Final = 110
_SHRUNK_WIDTH_MIN: Final = 8
_ADDRESS_WIDTH_MIN: Final = 14
_WARNING_SHARE: Final = 0.8
_BAD_SHARE: Final = 0.9


@dataclass(frozen=True, slots=True)
class _Spec:
    """A column. `width` is its least width, so that changing numbers do not move the others."""

    title: str
    width: int = 0
    is_right: bool = True
    is_optional: bool = False
    may_shrink: bool = False
    is_identifier: bool = False


_NODE: Final = _Spec("NODE", is_right=False, may_shrink=True, is_identifier=True)
_SERVICE: Final = (
    _NODE,
    _Spec("ROLE", 8, is_right=False),
    _Spec("STATE", 11, is_right=False, may_shrink=True),
    _Spec("REQ/S", 6),
    _Spec("ERR/S"),
    _Spec("P50", 7),
    _Spec("P99", 7),
    _Spec("LAG", 9),
    _Spec("CONTACT", is_optional=True),
    _Spec("CLIENTS", is_optional=True),
    _Spec("APPLIED", 9, is_optional=True),
    _Spec("TERM", is_optional=True),
    _Spec("PING", 7, is_optional=True),
)
_RESOURCES: Final = (
    _NODE,
    _Spec("ADDRESS", is_right=False, may_shrink=True, is_identifier=True),
    _Spec("UPTIME", 7),
    _Spec("MEMORY", is_right=False),
    _Spec("DISK", is_right=False),
    _Spec("BACKUP LAG"),
    _Spec("VERSION", is_right=False, is_optional=True),
    _Spec("KEYS", is_optional=True),
)
_OF_CLUSTERS: Final = frozenset(("ROLE", "LAG", "CONTACT", "TERM", "ADDRESS"))
_SERVER_GRADES: Final = {"ready": Grade.GOOD, "silent": Grade.BAD}


def service_table(cluster: ClusterFacts, width: int) -> Table:
    """Return role, state, traffic, latency and lag of each node."""
    return _fitted(_SERVICE, cluster, [_service(cluster, node) for node in cluster.nodes], width)


def resource_table(cluster: ClusterFacts, width: int) -> Table:
    """Return address, uptime, memory, disk and backup lag of each node."""
    cells = [
        _resources(cluster, node, has_meters=width >= _METERS_FROM_WIDTH) for node in cluster.nodes
    ]
    return _fitted(_RESOURCES, cluster, cells, width)


def server_table(cluster: ClusterFacts, width: int) -> Table:
    """Return the servers of a data engine. A long address must not push the state out of sight."""
    longest = max((cell_len(server.address) for server in cluster.servers), default=0)
    columns = (
        Column("SERVER", max(_ADDRESS_WIDTH_MIN, min(longest, width * 3 // 8)), is_identifier=True),
        Column("STATE", 11),
        Column("SEEN", 10, is_right=True),
        Column("VERSION", 8),
        Column("ID"),
    )
    return columns, [_server(server) for server in cluster.servers]


def _server(server: ListedServer) -> Row:
    grade = _SERVER_GRADES.get(server.state, Grade.WARNING)
    state = (f"{grade.sign} {server.state.replace('_', ' ')}", GRADES[grade])
    seen = f"{duration((as_number(server.last_seen_ms) or 0) // 1000)} ago"
    return Row(server.name, (server.address, state, seen, server.version, server.name))


def _service(cluster: ClusterFacts, node: NodeFacts) -> list[_Cell]:
    grade, words = cluster.state(node)
    role = "–" if node.role == "unknown" else node.role
    if role == "leader" and cluster.leader_name != node.name:
        role = "was leader"
    elif node.name in cluster.read_replicas:
        role = "read replica"
    state = (f"{grade.sign} {words}", GRADES[grade])
    contact = cluster.contact_seconds(node)
    progress = (entries(cluster.lag(node)), "–" if contact is None else duration(contact))
    if not node.answers:
        # Stale values must not pass for current ones.
        return [
            node.name,
            (role, DIM),
            state,
            *"––––",
            *progress,
            "–",
            (number(node.applied), DIM),
            *"––",
        ]
    return [
        node.name,
        role,
        state,
        rate(node.requests_per_second),
        (rate(node.errors_per_second), GRADES[Grade.WARNING] if node.errors_per_second else ""),
        milliseconds(node.p50_ms),
        milliseconds(node.p99_ms),
        *progress,
        number(as_number(node.metrics.get("vaylix.server.connection.active"))),
        number(node.applied),
        number(node.term),
        milliseconds(node.answer_ms),
    ]


def _resources(cluster: ClusterFacts, node: NodeFacts, *, has_meters: bool) -> list[_Cell]:
    info = node.info if node.answers else {}
    uptime, held, limit, free, total = (
        as_number(info.get(f"usage.{name}"))
        for name in (
            *("uptime_seconds", "memory_bytes", "memory_limit_bytes"),
            *("disk_free_bytes", "disk_total_bytes"),
        )
    )
    memory: _Cell = "–"
    if held is not None and limit:
        memory = _usage(f"{size(held)} of {size(limit)}", held / limit, has_meter=has_meters)
    elif held is not None:
        memory = f"{size(held)}, no limit"
    disk: _Cell = "–"
    if free is not None and total:
        share = 1 - free / total
        disk = _usage(f"{round(100 * share)} % of {size(total)}", share, has_meter=has_meters)
    return [
        node.name,
        node.address,
        "–" if uptime is None else duration(uptime),
        memory,
        disk,
        _backup_lag(node.backup_lag_seconds),
        info.get("server.version") or cluster.reported(node, "version") or "–",
        number(as_number(info.get("storage.key_count"))),
    ]


def _backup_lag(seconds: int | None) -> _Cell:
    if seconds is None:
        return "–"
    text = duration(seconds)
    if seconds <= BACKUP_BEHIND_SECONDS:
        return text
    return f"{Grade.WARNING.sign} {text}", GRADES[Grade.WARNING]


def _is_shown(spec: _Spec, cluster: ClusterFacts) -> bool:
    if spec.title == "BACKUP LAG":
        return any("backup_lag_seconds" in node.health for node in cluster.nodes)
    return cluster.is_cluster or spec.title not in _OF_CLUSTERS


def _usage(text: str, share: float, *, has_meter: bool) -> _Cell:
    if has_meter:
        full = max(0, min(_METER_WIDTH, round(share * _METER_WIDTH)))
        text = f"{'■' * full}{'·' * (_METER_WIDTH - full)} {text}"
    if share < _WARNING_SHARE:
        return text
    return text, GRADES[Grade.BAD if share >= _BAD_SHARE else Grade.WARNING]


def _fitted(
    specs: Sequence[_Spec], cluster: ClusterFacts, cells: Sequence[Sequence[_Cell]], width: int
) -> Table:
    """Size the columns by their content; to fit, drop optional ones, then shorten texts."""
    widths = {
        index: max(spec.width, len(spec.title), *(_width(row[index]) for row in cells))
        for index, spec in enumerate(specs)
        if _is_shown(spec, cluster)
    }
    while widths and 1 + sum(widths.values()) + SPACING * (len(widths) - 1) > width:
        long = [i for i in widths if specs[i].may_shrink and widths[i] > _SHRUNK_WIDTH_MIN]
        # Shortening is of no use on a terminal that cannot hold the numbers anyway.
        if specs[max(widths)].is_optional or not long or (width < 80 and len(widths) > 3):
            widths.popitem()
        else:
            widths[max(long, key=widths.__getitem__)] -= 1
    columns = tuple(
        Column(specs[i].title, each, specs[i].is_right, is_identifier=specs[i].is_identifier)
        for i, each in widths.items()
    )
    rows = [
        Row(node.address, tuple(row[index] for index in widths))
        for node, row in zip(cluster.nodes, cells, strict=True)
    ]
    return columns, rows


def _width(cell: _Cell) -> int:
    return cell_len(cell if isinstance(cell, str) else cell[0])
