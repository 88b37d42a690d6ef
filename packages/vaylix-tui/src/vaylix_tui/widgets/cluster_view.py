"""Rendering of the first screen: verdict, graphs, journal and node details."""

from __future__ import annotations

import time
from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING, Final

from vaylix_tui.facts.node import BEHIND_ENTRIES
from vaylix_tui.facts.text import Grade, bars, duration, entries, milliseconds, rate
from vaylix_tui.facts.verdict import assess, summary
from vaylix_tui.widgets.lines import BAR, DIM, GRADES, HEAD, beside, graded, line, padded, wrapped

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from rich.text import Text

    from vaylix_tui.facts.cluster import ClusterFacts
    from vaylix_tui.facts.history import History
    from vaylix_tui.facts.journal import News
    from vaylix_tui.facts.node import NodeFacts


_LABEL_WIDTH: Final = 12
_FIGURES_WIDTH: Final = 34


def clock(wall: float) -> str:
    """Return the time of day."""
    return time.strftime("%H:%M:%S", time.localtime(wall))


def verdict_lines(cluster: ClusterFacts, width: int) -> list[Text]:
    """Return the headline, its consequence and the summary."""
    verdict = assess(cluster)
    style = GRADES[verdict.grade]
    head = wrapped([line(f" {verdict.grade.sign} {verdict.headline}")], width)
    below = wrapped([line(f"   {verdict.consequence}")], width)
    if verdict.grade is Grade.BAD:
        # Only the worst severity has a background. Reverse video shows it without colours, too.
        lines = [line((padded(each, width).plain, f"bold reverse {style}")) for each in head]
        lines += [line((padded(each, width).plain, f"reverse {style}")) for each in below]
    else:
        lines = [*(line((each.plain, f"bold {style}")) for each in head), *below]
    facts = f"   {summary(cluster)}"
    space = max(1, width - len(facts) - len(cluster.user) - 1)
    return [*lines, line((f"{facts}{' ' * space}{cluster.user}", DIM))]


def alert_lines(cluster: ClusterFacts, width: int) -> list[Text]:
    """Return the headline for the other screens, if it is a warning or worse."""
    verdict = assess(cluster)
    if verdict.grade < Grade.WARNING:
        return []
    text = padded(line(f" {verdict.grade.sign} {verdict.headline}"), width).plain
    return [line((text, f"{'reverse ' * (verdict.grade is Grade.BAD)}{GRADES[verdict.grade]}"))]


@dataclass(frozen=True, slots=True)
class _Series:
    label: str
    samples: Sequence[float | None]
    shown: Callable[[float | None], str]
    top_min: float
    """The least top of the scale, so that a harmless value does not fill the graph."""
    style: str = BAR


def _series(history: History, *, is_cluster: bool) -> list[_Series]:
    series = [
        _Series("requests/s", history.requests, rate, 10),
        _Series("errors/s", history.errors, rate, 10, GRADES[Grade.WARNING]),
        _Series("p99 latency", history.p99_ms, milliseconds, 10),
        _Series("lag", history.behind, entries, BEHIND_ENTRIES),
    ]
    return series if is_cluster else series[:-1]


def _graph(
    series: _Series, outages: Sequence[bool], width: int, height: int
) -> tuple[list[Text], str, str]:
    """Return the lines of a graph, and its last and highest value.

    An outage is red, and replaces the baseline with crosses: few errors are no good news then.
    """
    values = [*[None] * width, *series.samples][-width:]
    is_down = [*[False] * width, *outages][-width:]
    styles = [GRADES[Grade.BAD] if each else series.style for each in is_down]
    *upper, lowest = (
        list(zip(row, styles, strict=True))
        for row in bars(values, height=height, top_min=series.top_min)
    )
    for column, (bar, style) in enumerate(lowest):
        if is_down[column]:
            lowest[column] = (Grade.BAD.sign, style)
        elif bar == " ":
            lowest[column] = ("·", DIM)
    highest = max((value for value in values if value is not None), default=None)
    now = series.shown(values[-1])
    if is_down[-1]:
        now = "outage" if not values[-1] else f"{now}, outage"
    return [line(*row) for row in (*upper, lowest)], now, f"max {series.shown(highest)}"


def graph_lines(history: History, width: int, *, is_cluster: bool) -> list[Text]:
    """Return a graph of one line for each series."""
    lines = []
    for series in _series(history, is_cluster=is_cluster):
        available = max(1, width - _LABEL_WIDTH - _FIGURES_WIDTH)
        (graph,), now, highest = _graph(series, history.outages, available, 1)
        text = line(f" {series.label:{_LABEL_WIDTH}}").append_text(graph)
        lines.append(text.append_text(line(f" {now:>14}", (f"  {highest}", DIM))))
    return lines


def graph_grid(history: History, width: int, height: int, *, is_cluster: bool) -> list[Text]:
    """Return the graphs in two columns, each `height` lines high below its title."""
    blocks: list[list[Text]] = []
    for series in _series(history, is_cluster=is_cluster):
        graph, now, highest = _graph(series, history.outages, width // 2 - 3, height)
        title = line((f" {series.label}", HEAD), f"  {now}", (f"  {highest}", DIM))
        blocks.append([title, *(line(" ").append_text(each) for each in graph)])
    requests, errors, latency, *lag = blocks
    below = beside(latency, lag[0] if lag else [], width // 2)
    return [*beside(requests, errors, width // 2), line(), *below]


def journal_lines(news: Iterable[News], count: int, width: int) -> list[Text]:
    """Return the newest lines of the journal."""
    lines = (
        line((f" {clock(each.time)} ", DIM)).append_text(graded(each.grade, each.text))
        for each in islice(news, count)
    )
    return wrapped(lines, width)[:count]


def node_lines(node: NodeFacts) -> list[Text]:
    """Return the last replies of a node to HEALTH and SHOW REPLICATION."""
    age = "" if node.answers else f", {duration(int(node.age_seconds or 0))} old"
    lines = []
    for title, pairs in (("HEALTH", node.health), ("SHOW REPLICATION", node.replication)):
        lines += [line(), line((f" {title}{age}", HEAD))] if pairs else []
        lines += [line((f"   {name:36}", DIM), f" {pairs[name]}") for name in pairs]
    return lines
