"""The same random requests to Vaylix and to Consul 1.7.3 give the same replies and state.

The texts of errors and the values of indexes may differ. Whether an index changes may not.
"""

import json
import random
import re
import socket
import time
from base64 import b64encode
from contextlib import closing
from http.client import HTTPResponse
from urllib.parse import quote, urlencode

import pytest

from support.consul_programs import WAIT_SECONDS, Http, Programs, until
from vaylix_server.testing import ServerProcess, free_ports

SEEDS = range(12)
STEPS = 150
KEYS = ("a", "a/", "a/b", "a/b/c", "ab", "b c+%?", "aü", "a日")
PREFIXES = ("", "a", "a/", "a/b", "b", "none")
VALUES = (b"", b"one", b"one", b"<two>", bytes(range(250, 256)))
FLAGS = (0, 0, 0, 7, 2**64 - 1)
VERBS = (
    *("set", "set", "cas", "lock", "lock", "unlock", "get", "get-tree", "delete", "delete-cas"),
    *("delete-tree", "check-index", "check-session", "check-not-exists"),
)
UNKNOWN_SESSION = "00000000-1111-2222-3333-444444444444"
# The longest that Consul allows.
LOCK_DELAY_SECONDS = 60
# Only the presence of these is compared. Vaylix has no agents and no health checks.
OPAQUE_FIELDS = {"CreateIndex", "ModifyIndex", "What", "Node", "NodeChecks"}
# Consul adds these to the reply of a transaction that only reads; its manual names none of them.
UNDOCUMENTED_FIELDS = {"Index", "LastContact", "KnownLeader", "ConsistencyLevel"}


@pytest.fixture(scope="module")
def consul(tmp_path_factory):
    ports = dict(zip(("http", "server", "serf_lan"), free_ports(3), strict=True))
    settings = {
        "node_name": "reference",
        "bind_addr": "127.0.0.1",
        "ports": ports | {"dns": -1, "grpc": -1, "serf_wan": -1},
        "disable_update_check": True,
        "connect": {"enabled": False},
        "log_level": "err",
    }
    with Programs(tmp_path_factory.mktemp("consul")) as programs:
        assert "v1.7.3" in programs.run("consul", "version")
        (programs.home / "consul.json").write_text(json.dumps(settings))
        programs.start("consul", "consul", "agent", "-dev", "-config-file=consul.json")
        api = Http(ports["http"])
        # A session needs this check.
        until(lambda: b"serfHealth" in api.ask("GET", "/v1/health/state/passing").body)
        yield api


@pytest.fixture(scope="module")
def vaylix(tmp_path_factory):
    with ServerProcess(tmp_path_factory.mktemp("vaylix"), "--listen=consul=127.0.0.1:0") as server:
        yield Http(server.address_of("consul")[1], "vaylix:vaylix")


class Client:
    """Draws the requests of a seed, and fills in the indexes and session ids of its server."""

    def __init__(self, api, seed):
        self._api, self._root = api, f"seed{seed}/"
        self._random = random.Random(seed)
        self._pick = self._random.choice
        # With fewer keys, more requests meet a lock.
        self._keys = [self._root + key for key in self._random.sample(KEYS, self._pick((2, 4, 8)))]
        self._sessions = [UNKNOWN_SESSION]
        self._indexes = {}
        self._stale_indexes = {}
        self.requests = []

    def step(self):
        """Send a request, and return what is to be compared of its reply."""
        kinds = {
            self._get: 3,
            self._put: 8,
            self._delete: 1,
            self._transaction: 5,
            self._session: 3,
        }
        request = self._random.choices(list(kinds), list(kinds.values()))[0]()
        self.requests.append(request)
        method, target, *_ = request
        reply = self._api.ask(*request)
        has_index = method == "GET" and reply.has_index
        if reply.status not in (200, 409):
            return reply.status, has_index, bool(reply.body)
        if target.endswith("?raw"):
            return reply
        if target == "/v1/session/create":
            self._sessions.append(reply.json()["ID"])
        return reply.status, has_index, self._comparable(reply.json())

    def state(self):
        """Return the entries, the keys whose index has changed, and the sessions."""
        reply = self._api.ask("GET", f"/v1/kv/{self._root}?recurse")
        entries = [] if reply.status == 404 else reply.json()
        indexes = {entry["Key"]: entry["ModifyIndex"] for entry in entries}
        changed = {key: old for key, old in self._indexes.items() if indexes.get(key) != old}
        assert all(indexes[key] > old for key, old in changed.items() if key in indexes)
        self._indexes = indexes
        self._stale_indexes |= changed
        listed = {each["ID"]: each for each in self._api.ask("GET", "/v1/session/list").json()}
        return self._comparable([entries, list(changed), [*map(listed.get, self._sessions)]])

    def destroy_sessions(self):
        for session in self._sessions:
            assert self._api.ask("PUT", f"/v1/session/destroy/{session}").status == 200

    def _comparable(self, value):
        if isinstance(value, list):
            return [self._comparable(each) for each in value]
        if isinstance(value, dict):
            return {
                name: ... if name in OPAQUE_FIELDS else self._comparable(each)
                for name, each in value.items()
                if name not in UNDOCUMENTED_FIELDS
            }
        return f"session {self._sessions.index(value)}" if value in self._sessions else value

    def _pick_prefix(self):
        return self._root + self._pick(PREFIXES)

    def _pick_session(self):
        return self._pick(self._sessions[-3:])

    def _pick_index(self, key):
        current = self._indexes.get(key, 0)
        return self._pick((current, current, self._stale_indexes.get(key, 2), 0))

    def _get(self):
        key, prefix = quote(self._pick(self._keys)), self._pick_prefix()
        targets = (
            *(key, f"{key}?raw", f"{key}?consistent", f"{key}?stale", f"{key}?index=2&wait=1ms"),
            *(f"{prefix}?recurse", f"{prefix}?keys", f"{prefix}?keys&recurse"),
            *(f"{prefix}?keys&separator={separator}" for separator in ("/", "b", "/b")),
        )
        return "GET", f"/v1/kv/{self._pick(targets)}"

    def _put(self):
        key, session = self._pick(self._keys), self._pick_session()
        cas, acquire = {"cas": self._pick_index(key)}, {"acquire": session}
        valid = ({}, cas, acquire, acquire, {"release": session})
        query = self._pick((*valid * 8, cas | acquire))
        if flags := self._pick(FLAGS):
            query = {"flags": flags} | query
        return "PUT", f"/v1/kv/{quote(key)}?{urlencode(query)}", self._pick(VALUES)

    def _delete(self):
        key = self._pick(self._keys)
        cas, tree = f"{quote(key)}?cas={self._pick_index(key)}", f"{self._pick_prefix()}?recurse"
        return "DELETE", f"/v1/kv/{self._pick((quote(key), cas, cas, tree))}"

    def _transaction(self):
        count = self._pick((1, 2, 2, 3, 4))
        return "PUT", "/v1/txn", [{"KV": self._operation()} for _ in range(count)]

    def _operation(self):
        verb = self._pick(VERBS)
        key = self._pick_prefix() if verb.endswith("-tree") else self._pick(self._keys)
        fields = {"Verb": verb, "Key": key}
        if verb in ("set", "cas", "lock", "unlock"):
            fields |= {"Value": b64encode(self._pick(VALUES)).decode(), "Flags": self._pick(FLAGS)}
        if verb in ("cas", "delete-cas", "check-index"):
            fields["Index"] = self._pick_index(key)
        if verb in ("lock", "unlock", "check-session"):
            fields["Session"] = self._pick_session()
        return self._in_any_case(fields)

    def _session(self):
        verb = self._pick(("create", "create", "destroy", "renew", "info"))
        if verb != "create":
            return "GET" if verb == "info" else "PUT", f"/v1/session/{verb}/{self._pick_session()}"
        fields = {
            "Name": self._pick(("", "job")),
            "Behavior": self._pick(("", "release", "delete")),
            "TTL": self._pick(("", "600s", "1h30m")),
            "LockDelay": self._pick(("0s", "0s", 0, f"{LOCK_DELAY_SECONDS}s", LOCK_DELAY_SECONDS)),
        }
        return "PUT", "/v1/session/create", self._in_any_case(fields)

    def _in_any_case(self, fields):
        spell = self._pick((str, str.lower))
        return {spell(name): value for name, value in fields.items()}


@pytest.mark.parametrize("seed", SEEDS)
def test_random_requests_get_the_replies_of_consul_and_leave_its_state(consul, vaylix, seed):
    ours, theirs = Client(vaylix, seed), Client(consul, seed)
    # A lock delay ends at different moments on the two servers, so a very slow run stops early.
    end = time.monotonic() + LOCK_DELAY_SECONDS / 2
    while len(ours.requests) < STEPS and time.monotonic() < end:
        assert ours.step() == theirs.step(), f"the reply to {ours.requests[-1]}"
        assert ours.state() == theirs.state(), f"the state after {ours.requests[-1]}"
    ours.destroy_sessions()
    theirs.destroy_sessions()
    assert ours.state() == theirs.state()


def reply_to_bytes(api, line, body=""):
    """Return status and body for a request that `http.client` would refuse to send."""
    head = f"{line} HTTP/1.0\r\nX-Consul-Token: {api.token}\r\nContent-Length: {len(body)}"
    with socket.create_connection(("127.0.0.1", api.port), timeout=WAIT_SECONDS) as connection:
        connection.sendall(f"{head}\r\n\r\n{body}".encode())
        with closing(HTTPResponse(connection)) as response:
            response.begin()
            return response.status, response.read().strip()


@pytest.mark.parametrize(
    "value", ["YW\nJj\r\n", "YQ=\n=", "\n", [0, 255], [], "YQ", "YW Jj", "-_-_"]
)
def test_the_forms_of_a_value_are_those_of_consul(consul, vaylix, value):
    def outcome(api):
        api.ask("PUT", "/v1/kv/form", b"old")
        operation = {"Verb": "set", "Key": "form", "Value": value}
        return api.ask("PUT", "/v1/txn", [{"KV": operation}]).status, api.entry("form")["Value"]

    assert outcome(vaylix) == outcome(consul)


@pytest.mark.parametrize(
    "line",
    [
        "GET /v1/kv/raw/größe→m?raw",
        "GET /v1/kv/raw/?keys&separator=→",
        "GET http://db:8500/v1/kv/raw/größe→m?raw",
        "GET HTTPS://a:b@[::1]/v1/kv/raw/?keys",
        "PUT /v1/kv/raw/lock?acquire=",
        "PUT /v1/kv/raw/lock?release",
    ],
)
def test_an_unusual_target_gets_the_reply_of_consul(consul, vaylix, line):
    for api in (consul, vaylix):
        assert reply_to_bytes(api, "PUT /v1/kv/raw/größe→m", "v") == (200, b"true")
    ours, theirs = reply_to_bytes(vaylix, line), reply_to_bytes(consul, line)
    # Consul indents its JSON in development mode.
    assert (ours[0], ours[1].split()) == (theirs[0], re.sub(rb"\n *", b"", theirs[1]).split())


def test_a_single_server_is_its_only_peer(consul, vaylix):
    for api in (consul, Http(vaylix.port)):
        leader = api.ask("GET", "/v1/status/leader").json()
        assert api.ask("GET", "/v1/status/peers").json() == [leader]


def test_the_peers_of_a_cluster_are_its_voters(cluster):
    for port in cluster.http_ports.values():
        peers = Http(port).ask("GET", "/v1/status/peers").json()
        assert len(set(peers)) == len(cluster.http_ports)
        assert until(lambda: Http(port).ask("GET", "/v1/status/leader").json()) in peers  # noqa: B023


@pytest.mark.parametrize("query", ["a/k?", "?recurse", "?keys", "?keys&separator=/"])
def test_each_change_raises_the_index_as_on_consul(consul, vaylix, query):
    for api in (consul, vaylix):
        session = api.ask("PUT", "/v1/session/create", {"Behavior": "delete"}).json()["ID"]
        root = f"/v1/kv/rising/{session}/"
        api.ask("PUT", f"{root}other")
        index = api.index(root + query)
        for method, target in (
            ("PUT", f"{root}a/k"),
            ("PUT", f"{root}a/k?flags=1"),
            ("DELETE", f"{root}a/k"),
            ("PUT", f"{root}a/k?acquire={session}"),
            ("PUT", f"/v1/session/destroy/{session}"),
            ("PUT", f"{root}a/k"),
            ("DELETE", f"{root}?recurse"),
        ):
            assert api.ask(method, target).json()
            known, index = index, api.index(f"{root}{query}&index={index}")
            assert index > known, (api, method, target)


def test_the_end_of_a_session_raises_the_index_as_on_consul(consul, vaylix):
    for api in (consul, vaylix):
        session, _ = [api.ask("PUT", "/v1/session/create").json()["ID"] for _ in range(2)]
        known = {each: api.index(f"/v1/session/{each}") for each in ("list", f"info/{session}")}
        api.ask("PUT", f"/v1/session/destroy/{session}")
        for each, index in known.items():
            assert api.index(f"/v1/session/{each}?index={index}") > index


@pytest.mark.parametrize("target", ["kv/none?", "kv/none/?recurse", "kv/none/?keys"])
def test_what_is_absent_blocks_on_its_index_and_not_on_1_as_on_consul(consul, vaylix, target):
    for api in (consul, vaylix):
        api.ask("PUT", "/v1/kv/written")
        index = api.index(f"/v1/{target}&index=1")
        started = time.monotonic()
        assert api.index(f"/v1/{target}&index={index}&wait=200ms") == index > 1
        assert time.monotonic() - started > 0.19
