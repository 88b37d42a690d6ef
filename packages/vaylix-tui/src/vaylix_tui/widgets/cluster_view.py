"""Rendering of the first screen: verdict, nodes, graphs, journal and node details."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

from vaylix_tui.facts.node import as_number
from vaylix_tui.facts.text import Grade, bars, duration, fit, milliseconds, number, size
from vaylix_tui.facts.verdict import assess, summary
from vaylix_tui.widgets.lines import BAR, DIM, GRADES, HEAD, line
from vaylix_tui.widgets.rows import Column, Row

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from rich.text import Text

    from vaylix_tui.facts.cluster import ClusterFacts
    from vaylix_tui.facts.history import History
    from vaylix_tui.facts.journal import News
    from vaylix_tui.facts.node import NodeFacts

__all__ = [
    "NODE_COLUMNS",
    "clock",
    "detail_lines",
    "journal_lines",
    "node_rows",
    "node_sections",
    "trend_lines",
    "verdict_lines",
]

NODE_COLUMNS: Final = (
    Column("NODE", 16),
    Column("ROLE", 10, screen_width_min=52),
    Column("STATE", 19),
    Column("APPLIED", 11, is_right=True),
    Column("LAG", 6, is_right=True),
    Column("REQ/S", 6, is_right=True),
    Column("CONN", 5, is_right=True),
    Column("LATENCY", 8, is_right=True),
    Column("TERM", 6, is_right=True),
)
_LABEL: Final = 13
_CONNECTIONS: Final = "vaylix.server.connection.active"


def clock(wall: float) -> str:
    """Return the time of day."""
    return time.strftime("%H:%M:%S", time.localtime(wall))


def verdict_lines(cluster: ClusterFacts, width: int) -> list[Text]:
    """Return the headline, its consequence and the summary."""
    verdict = assess(cluster)
    style = GRADES[verdict.grade]
    head = f" {verdict.grade.sign} {verdict.headline}"
    below = f"   {verdict.consequence}"
    if verdict.grade is Grade.BAD:
        # Only the worst severity has a background. Reverse video shows it without colours, too.
        loud = f"reverse {style}"
        first = line((fit(head, width).ljust(width), f"bold {loud}"))
        second = line((fit(below, width).ljust(width), loud))
    else:
        first, second = line((head, f"bold {style}")), line(below)
    facts = f"   {summary(cluster)}"
    space = max(1, width - len(facts) - len(cluster.user) - 1)
    return [first, second, line((f"{facts}{' ' * space}{cluster.user}", DIM))]


def node_rows(cluster: ClusterFacts) -> list[Row]:
    """Return a row for each node."""
    rows = []
    for node in cluster.nodes:
        grade, words = cluster.state(node)
        lag = cluster.lag(node)
        # Stale values must not pass for current ones.
        old = "" if node.answers else DIM
        role = "–" if node.role == "unknown" else node.role
        if role == "leader" and cluster.leader_name != node.name:
            role = "was leader"
        connections = as_number(node.metrics.get(_CONNECTIONS)) if node.answers else None
        rows.append(
            Row(
                node.address,
                (
                    node.name,
                    (role, old),
                    (f"{grade.sign} {words}", GRADES[grade]),
                    (number(node.applied), old),
                    number(lag),
                    number(node.requests_per_second if node.answers else None),
                    number(connections),
                    milliseconds(node.answer_ms if node.answers else None),
                    number(node.term if node.answers else None),
                ),
            )
        )
    return rows


def trend_lines(history: History, width: int) -> list[Text]:
    """Return the graphs; an empty line on top of each keeps it apart from what is above."""
    available = max(10, width - _LABEL - 24)
    lines: list[Text] = []
    for label, series, height in (
        ("requests/s", history.requests, 2),
        ("max lag", history.behind, 1),
        ("slow cmds", history.slow, 1),
    ):
        values = list(series)[-available:]
        graph = bars([None] * (available - len(values)) + values, height=height)
        known = [value for value in values if value is not None]
        now = number(values[-1]) if values else "–"
        lines.append(line())
        lines += [line(" " * (_LABEL + 1), (row, BAR)) for row in graph[:-1]]
        lines.append(
            line(
                f" {label:{_LABEL}}",
                (graph[-1], BAR),
                f" {now:>7}",
                (f"  max {number(max(known, default=0))}", DIM),
            )
        )
    return lines


def journal_lines(news: Iterable[News], count: int) -> list[Text]:
    """Return the newest lines of the journal."""
    shown = [each for each, _ in zip(news, range(count), strict=False)]
    return [
        line((f" {clock(each.time)} ", DIM), (each.grade.sign, GRADES[each.grade]), f" {each.text}")
        for each in shown
    ]


def node_sections(
    node: NodeFacts, info: Mapping[str, str]
) -> list[list[tuple[str, dict[str, str]]]]:
    """Return what is known of a node, in three columns."""
    replication = {
        name: value
        for name, value in node.replication.items()
        if not name.startswith("member.") and name != "node_id"
    }
    parts: dict[str, dict[str, str]] = {}
    for name, value in info.items():
        part, _, rest = name.partition(".")
        parts.setdefault(part, {})[rest] = value
    storage = parts.get("storage", {}) | parts.get("persistence", {})
    security = parts.get("security", {}) | parts.get("runtime", {})
    client = {
        name.removeprefix("client."): value
        for name, value in parts.get("replication", {}).items()
        if name.startswith("client.")
    }
    age = "" if node.answers else f", {duration(int(node.age_seconds or 0))} old"
    return [
        [(f"SHOW REPLICATION{age}", replication)]
        if replication
        else [(f"HEALTH{age}", dict(node.health))],
        [("INFO storage, persistence", storage), ("INFO replication.client", client)],
        [("INFO security, runtime", security)],
    ]


def detail_lines(
    title: str, columns: Sequence[Sequence[tuple[str, Mapping[str, str]]]], width: int, height: int
) -> list[Text]:
    """Return facts by their names in the protocol, in columns, inside a frame.

    Each column holds sections: a title and pairs.
    """
    inner = width - 6
    share = (inner - 2 * (len(columns) - 1)) // max(1, len(columns))
    blocks = [_column(sections, share)[: height - 2] for sections in columns]
    lines = [line(f" ╭─ {title} ".ljust(width - 2, "─"), "╮")]
    for y in range(height - 2):
        row = line(" │ ")
        for index, block in enumerate(blocks):
            part = block[y].copy() if y < len(block) else line()
            part.truncate(share, pad=True)
            row.append_text(part)
            row.append("  " if index < len(blocks) - 1 else "")
        row.truncate(width - 2, pad=True)
        row.append("│")
        lines.append(row)
    return [*lines, line(" ╰".ljust(width - 2, "─"), "╯")]


def _column(sections: Sequence[tuple[str, Mapping[str, str]]], width: int) -> list[Text]:
    lines: list[Text] = []
    for title, pairs in sections:
        lines.append(line((title, HEAD)))
        for name, value in pairs.items():
            shown = _value(name, value)
            available = max(8, width - len(shown) - 1)
            lines.append(line((f"{fit(name, available):{available}}", DIM), f" {shown}"))
    return lines


def _value(name: str, text: str) -> str:
    """Format a value for display."""
    known = as_number(text)
    if known is None:
        return fit(text, 24)
    if name.endswith("_at_ms") and known > 0:
        return clock(known / 1000)
    if name.endswith("size_bytes"):
        return size(known)
    return number(known)
