from __future__ import annotations

import pytest

from vaylix_client._base.settings import resolve
from vaylix_client._connection.route import NodeStatus, Route
from vaylix_client.errors import ConfigurationError, NotLeaderError
from vaylix_client.url import parse_url
from vaylix_protocol import Entries, ErrorReply

URL = "vaylix://u:p@n1:1,n2,[::1]:3?ssl=true"


def refusal(text=""):
    return NotLeaderError("SRV-037", "Follower Write Rejected", f"refused{text}", retryable=True)


def test_a_url_may_name_several_hosts():
    url = parse_url(URL)
    assert (url.host, url.port, url.user, url.password, url.tls) == ("n1", 1, "u", "p", True)
    assert url.other_hosts == (("n2", 9173), ("::1", 3))


@pytest.mark.parametrize("hosts", ["n1,", "n1,,n2", "n1,n2:x", "n1,n2:70000"])
def test_each_of_them_must_be_a_host(hosts):
    with pytest.raises(ConfigurationError):
        parse_url(f"vaylix://{hosts}")


def hosts(route):
    return [node.host for node in route.candidates()]


def test_the_known_leader_is_tried_first_unless_its_connection_is_being_replaced():
    route = Route(resolve(URL, {}))
    assert route.accepts(route.nodes[1], NodeStatus("leader", 1, None))
    assert hosts(route) == ["n2", "n1", "::1"]
    assert [node.host for node in route.candidates("n2:9173")] == ["n1", "::1", "n2"]


def test_a_refused_write_goes_on_to_the_leader_for_as_long_as_a_connection_may_take():
    route = Route(resolve(URL, {"connect_timeout_seconds": 9.0}))
    assert route.redirects(refusal("; the leader is b at [::1]:3"), 0.0)
    assert hosts(route) == ["::1", "n1", "n2"]
    assert route.redirects(refusal("; there is no leader now"), 8.9)
    assert not route.redirects(refusal(), 9.0)


@pytest.mark.parametrize(("address", "more"), [("n4:4", ["n4"]), ("n4:99999", []), ("[:4", [])])
def test_a_leader_outside_the_url_is_tried_last(address, more):
    route = Route(resolve(URL, {}))
    route.redirects(refusal(f"; the leader is d at {address}"), 0.0)
    assert hosts(route) == ["n1", "n2", "::1", *more]


def test_a_url_with_one_host_is_taken_as_it_is():
    route = Route(resolve("vaylix://n1", {}))
    assert route.is_single
    assert not route.redirects(refusal("; the leader is b at n2:9173"), 0.0)


def test_a_node_accepts_writes_unless_it_says_otherwise():
    assert NodeStatus.of(ErrorReply("SRV-007", "", "")).accepts_writes
    assert NodeStatus.of(Entries(((b"status", b"ready"),))).accepts_writes
    for role, expected in (("leader", True), ("standalone", True), ("follower", False)):
        assert NodeStatus.of(Entries(((b"role", role.encode()),))).accepts_writes is expected


def find(url, address, role="leader"):
    """Let another client of the process connect to a node."""
    other = Route(resolve(url, {}))
    other.note_leader(address)
    node = next(node for node in other.candidates() if node.address == address)
    assert other.accepts(node, NodeStatus(role, 2, None))


@pytest.mark.parametrize(
    ("url", "found", "role", "left", "order"),
    [
        pytest.param("a,b,c", "c:9173", "leader", "a:9173", "cba", id="a failover"),
        pytest.param("a,b,c", "c:9173", "leader", None, "abc", id="a first connection"),
        pytest.param("a,b,c", "a:9173", "leader", "a:9173", "bca", id="the lost node"),
        pytest.param("a,b,c", "c:9173", "standalone", "a:9173", "bca", id="standalone servers"),
        pytest.param("a,b,c", "d:9173", "leader", "a:9173", "bca", id="outside the URL"),
        pytest.param("a,c", "c:9173", "leader", "a:9173", "bca", id="other hosts"),
    ],
)
def test_the_leader_of_another_client_only_reorders_a_failover(url, found, role, left, order):
    route = Route(resolve("vaylix://a,b,c?ssl=true", {}))
    find(f"vaylix://{url}", found, role)
    nodes = list(route.candidates(left))
    assert "".join(node.host for node in nodes) == order
    assert all(node.tls is not None for node in nodes)


def test_a_search_that_is_under_way_learns_of_the_leader():
    search = Route(resolve("vaylix://a,b,c,d", {})).candidates("a:9173")
    assert next(search).host == "b"
    find("vaylix://a,b,c,d", "d:9173")
    assert [node.host for node in search] == ["d", "c", "a"]
