"""Which function answers a request, and under which name the server records it."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, NamedTuple

import vaylix_protocol as vtp
from vaylix_consul import _reads, _sessions, _writes
from vaylix_consul._core.responses import HttpError, Response, json_response, not_offered

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from vaylix_consul._core.parser import Head
    from vaylix_consul._store import Store

LEADER_PATH: Final = b"/v1/status/leader"
_PEERS_PATH: Final = b"/v1/status/peers"
# These need no token: load balancers and clients probe them.
OPEN_PATHS: Final = frozenset((LEADER_PATH, _PEERS_PATH))
_DATACENTER: Final = "dc1"
# Parameters that must not be ignored, with the value that changes nothing.
_SCOPES: Final = {"dc": _DATACENTER, "ns": "default", "partition": "default", "filter": ""}
_WITH_OPERAND: Final = re.compile(
    rb"(/v1/(?:kv|session/(?:renew|destroy|info|node)))/(.*)", re.DOTALL
)


class Route(NamedTuple):
    """`answer` gets the rest of the path, the query and the body."""

    name: str
    answer: Callable[[Store, bytes, dict[str, str], bytes], Awaitable[Response]]


async def _leader(store: Store, *_: object) -> Response:
    await store.admit(vtp.Ping())
    if not store.context.status.is_available():
        raise HttpError.of(
            vtp.ErrorCode.NOT_LEADER.reply("this node is not ready; use another one")
        )
    return json_response(store.context.status.leader_address() or "")


async def _peers(store: Store, *_: object) -> Response:
    await store.admit(vtp.Ping())
    return json_response(store.context.status.voter_addresses())


async def _agent(store: Store, *_: object) -> Response:
    await store.admit(vtp.Ping())
    name = store.context.status.node_name()
    config = {"Datacenter": _DATACENTER, "NodeName": name}
    return json_response({"Config": config, "Member": {"Name": name}})


KV_GET: Final = Route("KV_GET", _reads.get)
_ROUTES: Final = {
    b"/v1/kv": {
        b"GET": KV_GET,
        b"PUT": Route("KV_PUT", _writes.put),
        b"DELETE": Route("KV_DELETE", _writes.delete),
    },
    b"/v1/txn": {b"PUT": Route("TXN", _writes.transaction)},
    b"/v1/session/create": {b"PUT": Route("SESSION_CREATE", _sessions.create)},
    b"/v1/session/renew": {b"PUT": Route("SESSION_RENEW", _sessions.renew)},
    b"/v1/session/destroy": {b"PUT": Route("SESSION_DESTROY", _sessions.destroy)},
    b"/v1/session/info": {b"GET": Route("SESSION_INFO", _sessions.info)},
    b"/v1/session/list": {b"GET": Route("SESSION_LIST", _sessions.listing)},
    b"/v1/session/node": {b"GET": Route("SESSION_NODE", _sessions.listing)},
    LEADER_PATH: {b"GET": Route("STATUS_LEADER", _leader)},
    _PEERS_PATH: {b"GET": Route("STATUS_PEERS", _peers)},
    b"/v1/agent/self": {b"GET": Route("AGENT_SELF", _agent)},
}


def route_of(head: Head) -> tuple[Route, bytes]:
    """Return the route of a request, and the rest of its path."""
    found = _WITH_OPERAND.match(head.path)
    path, operand = found.groups() if found else (head.path, b"")
    if (methods := _ROUTES.get(path)) is None:
        raise not_offered(path[:100].decode(errors="replace"))
    if (route := methods.get(head.method)) is None:
        allowed = b" or ".join(methods).decode()
        raise HttpError(405, f"method {head.method.decode()} not allowed; use {allowed}")
    for name, value in head.query.items():
        if value and _SCOPES.get(name, value) != value:
            raise not_offered(f"the parameter {name}")
    for header in (b"x-consul-namespace", b"x-consul-partition"):
        if head.headers.get(header, b"") not in {b"", b"default"}:
            raise not_offered("namespaces and partitions")
    return route, operand
