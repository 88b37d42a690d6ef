"""Cluster bootstrap, Raft timeouts and write acknowledgement."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from vaylix_node.internal.system.addresses import host_of, is_local, is_loopback, split_address
from vaylix_node.internal.system.constants import NODE_ID_BYTES_MAX
from vaylix_server.errors import SettingsError
from vaylix_server.settings.kinds import (
    LIVE,
    U32,
    U64,
    Choice,
    Number,
    PathText,
    Text,
    per_node,
    uniform,
    uniform_secret,
)

if TYPE_CHECKING:
    from pathlib import Path

ACK_TIMEOUT_MS = 5000


@dataclass(frozen=True, kw_only=True)
class Replication:
    """Clustering. After the first start only timeouts, addresses and the ack mode apply."""

    cluster_peers: str = field(
        default="",
        metadata=per_node(
            Text(),
            "Initial members for bootstrapping a cluster: NODE_ID@HOST:PORT, comma separated; the "
            "same list on every node. After the bootstrap, the list only gives new addresses for "
            "members that have moved.",
        )
        | {"repeatable": True},
    )
    node_id: str | None = field(
        default=None,
        metadata=per_node(Text(1), "ID of this node in the cluster, as in --cluster-peers."),
    )
    replication_role: str = field(
        default="standalone",
        metadata=per_node(
            Choice(("standalone", "leader", "follower")),
            "Role at bootstrap. `leader` is the first leader; without --cluster-peers it starts a "
            "single-node cluster. `follower` without --cluster-peers waits for CLUSTER JOIN.",
        ),
    )
    replication_group_id: str = field(
        default="default",
        metadata=uniform(Text(1), "Name of the cluster; the same on every node."),
    )
    replication_advertise_addr: str | None = field(
        default=None,
        metadata=per_node(
            Text(1),
            "HOST:PORT at which others reach this node; when unset its entry in --cluster-peers, "
            "or --bind and --port if they name one address.",
        ),
    )
    replication_upstream: str | None = field(
        default=None,
        metadata=per_node(
            Text(1),
            "Join as a non-voting read replica through the cluster member at this HOST:PORT; needs "
            "--replication-role follower.",
        ),
    )
    replication_user: str | None = field(
        default=None,
        metadata=uniform_secret(
            Text(1), "User that nodes authenticate with during bootstrap; --user when unset."
        ),
    )
    replication_password: str | None = field(
        default=None,
        repr=False,
        metadata=uniform_secret(
            Text(1), "Password of --replication-user; the administrator's password when unset."
        ),
    )
    replication_password_file: Path | None = field(
        default=None,
        metadata=per_node(PathText(), "File whose first line is the replication password."),
    )
    write_ack_mode: str = field(
        default="majority",
        metadata=uniform(
            Text(1),
            "When a write is acknowledged: `local`, `majority` (or `replica`), `all`, or a "
            "plugin's mode. A cluster always waits for at least a majority.",
        ),
    )
    replication_ack_timeout_ms: int = field(
        default=ACK_TIMEOUT_MS,
        metadata=uniform(
            Number(1, U32),
            "Time a request waits for the cluster or the data engine. After that, the outcome of "
            "a write that is under way is unknown.",
        ),
    )
    replication_outcome_cache_bytes: int | None = field(
        default=None,
        metadata=uniform(
            Number(1, U64),
            "Memory for the results of recent writes, which clients recover after a failover; "
            "unset means 32 MiB, or 1/32 of the memory limit if that is less.",
        ),
    )
    replication_poll_interval_ms: int = field(
        default=250,
        metadata=per_node(
            Number(1, U32), "Ignored, accepted for compatibility: the leader pushes entries."
        ),
    )
    replication_fetch_batch_size: int = field(
        default=256,
        metadata=per_node(
            Number(1, U32), "Ignored, accepted for compatibility: batches are limited in bytes."
        ),
    )
    replication_stale_after_seconds: int = field(
        default=15,
        metadata=uniform(
            Number(1, U32), "Time without contact after which a follower is reported as stale."
        ),
    )
    replication_heartbeat_interval_ms: int = field(
        default=300,
        metadata=uniform(Number(1, U32), "Interval between the leader's heartbeats."),
    )
    replication_election_timeout_min_ms: int = field(
        default=1500,
        metadata=uniform(Number(1, U32), "Lower bound of the randomized election timeout."),
    )
    replication_election_timeout_max_ms: int = field(
        default=3000,
        metadata=uniform(Number(1, U32), "Upper bound of the randomized election timeout."),
    )
    data_check_interval_seconds: int = field(
        default=600,
        metadata=uniform(
            Number(0, U32),
            "Interval at which nodes compare digests of their data; the same on every node. "
            "0 turns the comparison off.",
        ),
    )
    leader_priority: int = field(
        default=1,
        metadata=per_node(
            Number(0, 1000),
            "The healthy voter with the highest priority gets the lead. Any voter leads if no "
            "other can, also with 0.",
        )
        | LIVE,
    )
    follower_mode: str = field(
        default="serve",
        metadata=uniform(
            Choice(("serve", "redirect")),
            "What a follower or read replica does for clients. `serve` forwards writes, and its "
            "reads are linearizable; `redirect` refuses writes, and its reads may be stale.",
        ),
    )

    @property
    def forms_cluster(self) -> bool:
        """Whether a new node is to be a member of a cluster."""
        return bool(self.cluster_peers) or self.replication_role != "standalone"

    @property
    def initial_members(self) -> dict[str, str]:
        """The addresses of the nodes that bootstrap the cluster, by ID, this one included.

        Empty for a node that joins an existing cluster.
        """
        if self.replication_role == "follower" and not self.cluster_peers:
            return {}
        nodes = _parse_peers(self.cluster_peers)
        if self.node_id is not None:
            nodes[self.node_id] = self.own_address or ""
        return nodes

    @property
    def own_address(self) -> str | None:
        """Where the flags say that others reach this node, None if they do not."""
        peers = _parse_peers(self.cluster_peers)
        named = self.replication_advertise_addr or peers.get(self.node_id or "")
        bound = self.listening_address
        if named or bound is None or not self.forms_cluster:
            return named
        others = filter(None, (*peers.values(), self.read_replica_upstream))
        # The default of --bind is of no use to nodes on other machines.
        return None if is_local(bound) and not all(map(is_local, others)) else bound

    @property
    def listening_address(self) -> str | None:
        """The only address on which the server listens, if there is one; see `Settings`."""
        return None

    @property
    def configured_addresses(self) -> dict[str, str]:
        """The address of each node for which the flags have one, by ID, this one included."""
        nodes, own = _parse_peers(self.cluster_peers), self.own_address
        return nodes if self.node_id is None or own is None else nodes | {self.node_id: own}

    @property
    def names_only_loopback(self) -> bool:
        """Whether every address of a node in the flags is a loopback address."""
        addresses = filter(None, (*self.configured_addresses.values(), self.read_replica_upstream))
        return all(is_loopback(host_of(address)) for address in addresses)

    @property
    def read_replica_upstream(self) -> str | None:
        """The member through which a new read replica joins; None for any other node."""
        is_follower = self.replication_role == "follower" and not self.cluster_peers
        return self.replication_upstream if is_follower else None

    @staticmethod
    def check_cluster(settings: Replication) -> None:
        """Raise `SettingsError` for settings that a cluster member cannot run with."""
        if settings.replication_election_timeout_min_ms >= (
            settings.replication_election_timeout_max_ms
        ):
            raise SettingsError(
                "--replication-election-timeout-min-ms must be below "
                "--replication-election-timeout-max-ms: equal timeouts cause split votes"
            )
        if settings.replication_heartbeat_interval_ms * 3 > (
            settings.replication_election_timeout_min_ms
        ):
            raise SettingsError(
                "--replication-heartbeat-interval-ms must be at most a third of "
                "--replication-election-timeout-min-ms, or a lost heartbeat causes an election"
            )
        if settings.forms_cluster:
            _check_bootstrap(settings)


def _check_bootstrap(settings: Replication) -> None:
    if settings.node_id is None:
        raise SettingsError("a cluster node needs --node-id")
    if settings.read_replica_upstream is not None:
        _check_address(settings.read_replica_upstream, "--replication-upstream")
        if settings.own_address is None:
            raise SettingsError(
                "--replication-upstream needs --replication-advertise-addr, the address at which "
                "the cluster reaches this node"
            )
    for name, address in settings.initial_members.items():
        if len(name.encode()) > NODE_ID_BYTES_MAX:
            raise SettingsError(f"a node id has at most {NODE_ID_BYTES_MAX} bytes")
        if not address:
            raise SettingsError(
                f"node {name} has no address: list it in --cluster-peers, or set "
                "--replication-advertise-addr"
            )


def _parse_peers(text: str) -> dict[str, str]:
    """Read `NODE_ID@HOST:PORT,...`; raises `SettingsError`."""
    nodes: dict[str, str] = {}
    for item in filter(None, (part.strip() for part in text.split(","))):
        name, at, address = item.partition("@")
        if not at:
            raise SettingsError(f"cluster peers must use node_id@host:port form, not {item!r}")
        if not name or not address:
            raise SettingsError(
                f"cluster peer entries must include both node_id and host:port, not {item!r}"
            )
        _check_address(address, f"the cluster peer {item!r}")
        if name in nodes:
            raise SettingsError(f"the node id {name!r} appears twice in --cluster-peers")
        nodes[name] = address
    return nodes


def _check_address(address: str, source: str) -> None:
    try:
        split_address(address)
    except ValueError as error:
        raise SettingsError(f"{address!r} is not host:port, in {source}: {error}") from None
