"""Rates and graphs: an outage never looks like traffic, and a trifle never like an alarm."""

from __future__ import annotations

import pytest

from vaylix_tui.facts.history import History
from vaylix_tui.facts.traffic import Traffic, latency_ms
from vaylix_tui.testing import cluster, electing, node, silent
from vaylix_tui.widgets.cluster_view import graph_grid, graph_lines


def counters(*, commands=0, requests=5000, errors=7, uptime=100, name="node-1"):
    return {
        "vaylix.server.request.count": str(requests),
        "usage.error_replies": str(errors),
        "usage.latency_us": f"1000:{commands},inf:0" if commands else "none",
        "usage.uptime_seconds": str(uptime),
        "replication.node_id": name,
    }


def traffic_of(*samples):
    """Return the traffic after polls of four requests each, two seconds apart."""
    traffic = Traffic()
    for position, fields in enumerate(samples):
        traffic.add(2.0 * position, fields, 4 * position, 2.0)
    return traffic


def test_rates_count_data_commands_and_error_replies():
    traffic = traffic_of(counters(), counters(commands=60, requests=5100, errors=11, uptime=102))
    assert (traffic.requests_per_second, traffic.errors_per_second) == (30, 2)


def test_clients_that_search_for_a_leader_are_no_traffic():
    traffic = traffic_of(counters(commands=60), counters(commands=60, requests=90_000))
    assert traffic.requests_per_second == 0


def test_without_a_histogram_all_requests_count_but_the_polls():
    samples = ({"vaylix.server.request.count": count} for count in ("10", "34"))
    assert traffic_of(*samples).requests_per_second == 10


@pytest.mark.parametrize(
    "change",
    [
        pytest.param({"uptime": 1}, id="restarted, and busier than before"),
        pytest.param({"requests": 4000}, id="a counter went back"),
        pytest.param({"name": "node-2"}, id="another node at the address"),
        pytest.param({"uptime": 86_400}, id="an older server at the address"),
    ],
)
def test_counters_of_two_processes_are_never_compared(change):
    first, other = counters(commands=10), counters(commands=900_000, **change)
    traffic = traffic_of(first, other)
    assert traffic.requests_per_second is traffic.errors_per_second is None
    assert traffic.percentile_ms(0.5) is None
    assert traffic_of(first, other, counters(commands=900_010, **change)).requests_per_second == 5


def test_percentiles_cover_the_commands_between_two_polls():
    before, now = "100:500,1000:0,inf:0", "100:590,1000:10,inf:0"
    assert latency_ms(before, now, 0.45) == pytest.approx(0.05)
    assert latency_ms(before, now, 0.99) == pytest.approx(0.91)
    assert latency_ms(now, now, 0.5) is latency_ms("", "none", 0.5) is None
    assert latency_ms("none", "100:0,1000:0,inf:1", 0.5) == 1.0


def history_of(*clusters):
    history = History()
    for each in clusters:
        history.add(each)
    return history


@pytest.mark.parametrize(
    "outage",
    [
        cluster(electing("node-1"), silent("node-2"), silent("node-3")),
        cluster(silent("node-1"), silent("node-2"), silent("node-3")),
        cluster(silent("node-1", health={"role": "standalone"}, replication={})),
    ],
    ids=["no quorum", "no node", "a single server"],
)
def test_every_graph_marks_an_outage(outage):
    degraded = cluster(node("node-1"), node("node-2"), silent("node-3"))
    history = history_of(degraded, outage, outage)
    for graph in graph_lines(history, 80, is_cluster=True):
        assert graph.plain.count("×") == 2
        assert "outage" in graph.plain
    history.add(degraded)
    grid = "".join(each.plain for each in graph_grid(history, 120, 3, is_cluster=True))
    assert (grid.count("××"), grid.count("outage")) == (4, 0)


def test_the_traffic_is_unknown_while_only_the_followers_answer():
    history = history_of(cluster(silent("node-1"), node("node-2"), node("node-3")))
    assert (history.requests[0], history.errors[0], history.outages[0]) == (None, None, False)


def test_a_lag_fills_its_graph_only_when_the_follower_is_behind():
    lags = (cluster(node("node-1", lags={"node-2": lag}), node("node-2")) for lag in (1, 1000))
    slight, behind = (graph_lines(history_of(each), 80, is_cluster=True)[-1] for each in lags)
    assert "·▁ " in slight.plain
    assert "·█ " in behind.plain
