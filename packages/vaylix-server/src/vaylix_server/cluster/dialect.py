"""How servers speak the peer protocol: on the client port, and with their own flags and commands.

A VTP2 connection becomes a peer stream when the server has answered `OpenPeerStream` with OK.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import vaylix_protocol as vtp
from vaylix_node.internal.network.wire import Dialect, StreamError
from vaylix_node.internal.options import Terms
from vaylix_protocol.error_text import describe_exception
from vaylix_server.cluster.messages import MESSAGE_TYPES

if TYPE_CHECKING:
    from vaylix_node.internal.network.wire import Opening


# How nodes call themselves in the hello of VTP2.
PEER_NAME: Final = "vaylix-peer"
# A connection that is to become a stream has only one request.
_REQUEST_ID: Final = bytes(16)


def _open_stream() -> Opening:
    """Say hello as a client does, and ask for a stream."""
    settings = vtp.ConnectionSettings(client_name=PEER_NAME, compression=vtp.Compression.NONE)
    connection = vtp.Connection(vtp.Role.CLIENT, settings)
    to_send = connection.hello()
    while True:
        received = yield to_send
        to_send = b""
        for event in connection.receive_data(received):
            if isinstance(event, vtp.ServerHello) and event.error_message is None:
                to_send = connection.send_request(_REQUEST_ID, vtp.OpenPeerStream())
            elif isinstance(event, vtp.Response) and isinstance(event.reply, vtp.Ok):
                return
            else:
                raise StreamError(f"it accepts no peers: {_reason_of(event)}")


def _reason_of(event: vtp.Event) -> str:
    if isinstance(event, vtp.ServerHello):
        return f"{event.error_code} {event.error_message}"
    if isinstance(event, vtp.Response) and isinstance(event.reply, vtp.ErrorReply):
        return f"{event.reply.code} {event.reply.message}"
    if isinstance(event, vtp.ConnectionBroken):
        return describe_exception(event.error)
    return "it is not a Vaylix server"


DIALECT: Final = Dialect(
    message_types=MESSAGE_TYPES,
    opening=_open_stream,
    wrong_key="the other node does not know the secret of the cluster, or, for a new node, "
    "--replication-user and --replication-password differ; without these it needs the "
    "present password of the administrator",
)
TERMS: Final = Terms(
    join="CLUSTER JOIN",
    join_address="CLUSTER JOIN {node} HOST:PORT",
    remove_node="CLUSTER REMOVE {node}",
    members="SHOW CLUSTER",
    health="HEALTH",
    recover="`vaylix cluster recover`",
    settings="the flags",
    node_id="--node-id",
    cluster_name="--replication-group-id",
    peers="--cluster-peers",
    without_peers="--replication-role follower",
    peer_authority="--tls-peer-ca",
    repair_log="run `vaylix storage repair` when it is stopped",
)
