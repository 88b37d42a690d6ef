"""The arguments of a node, and their checks."""

from __future__ import annotations

import ssl
from dataclasses import dataclass, field
from importlib.metadata import version
from inspect import isasyncgenfunction, iscoroutinefunction, isgeneratorfunction, signature
from math import inf
from typing import TYPE_CHECKING, Final

from vaylix_node._errors import NodeError
from vaylix_node._machine import PersistentStateMachine
from vaylix_node.internal.options import Options, Terms
from vaylix_node.internal.system.addresses import is_wildcard, split_address
from vaylix_node.internal.system.constants import NODE_ID_BYTES_MAX
from vaylix_node.internal.system.tls_files import PemFileError, load_chain, verifying_context
from vaylix_storage.internal import local_path

if TYPE_CHECKING:
    import os
    from collections.abc import Mapping
    from pathlib import Path

SECRET_BYTES_MIN: Final = 16
_PEERS_MAX: Final = 255
# The version of vaylix-node in the release before this one. A node refuses older peers.
_PREVIOUS_RELEASE: Final = (0, 8)
_HEARTBEAT_MS_MAX: Final = 100


@dataclass(frozen=True, slots=True, kw_only=True)
class Tls:
    """The PEM files for TLS between nodes, which are read at the start.

    `certificate` must be valid for the host in this node's address, and `key` is its private key.
    `authority` is the certificate of the CA that has signed the certificates of all nodes.
    """

    certificate: str | os.PathLike[str]
    key: str | os.PathLike[str]
    authority: str | os.PathLike[str]

    def __post_init__(self) -> None:
        for path in (self.certificate, self.key, self.authority):
            local_path(path, "each field of Tls")


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """What `Node` was given; raises `TypeError` and `ValueError`."""

    directory: Path
    node_id: str
    peers: Mapping[str, str]
    secret: bytes = field(repr=False)
    listen: str | None
    tls: Tls | None
    election_timeout_seconds: float
    directory_timeout_seconds: float

    def __post_init__(self) -> None:
        check_member(self.node_id, None)
        for node_id, address in self.peers.items():
            check_member(node_id, str(address))
        if len(set(self.peers.values())) < len(self.peers) or len(self.peers) > _PEERS_MAX:
            raise ValueError(f"peers names up to {_PEERS_MAX} nodes, each with its own address")
        if self.peers and self.node_id not in self.peers:
            raise ValueError(f"peers must name this node, {self.node_id!r}, too")
        if not self.peers and self.listen is None:
            raise ValueError("give peers to form a cluster, or listen to wait for `add_member`")
        _split("listen", self.own_address)
        if len(self.secret) < SECRET_BYTES_MIN:
            raise ValueError(
                f"secret needs at least {SECRET_BYTES_MIN} bytes; `secrets.token_hex()` makes one"
            )
        if not 0.05 <= self.election_timeout_seconds <= 3600:
            raise ValueError("election_timeout_seconds must be from 0.05 to 3600")
        if not 0 <= self.directory_timeout_seconds < inf:
            raise ValueError("directory_timeout_seconds must be finite, and 0 or more")
        if not isinstance(self.tls, Tls | None):
            raise TypeError(f"tls must be a `Tls`, not {type(self.tls).__name__}")

    @property
    def own_address(self) -> str:
        """Where this node listens."""
        return self.peers[self.node_id] if self.listen is None else self.listen

    def to_options(self) -> Options:
        """Return the options of the member."""
        election_ms = round(self.election_timeout_seconds * 1000)
        return Options(
            program=f"vaylix-node {version('vaylix-node')}",
            oldest_release=_PREVIOUS_RELEASE,
            semantics_version=4,
            heartbeat_ms=min(_HEARTBEAT_MS_MAX, election_ms // 5),
            election_min_ms=election_ms,
            election_max_ms=2 * election_ms,
            addresses=self.peers,
            # Saves a new cluster the election timeout.
            leads_first=self.node_id == min(self.peers, default=None),
            terms=Terms(peer_authority="`Tls.authority`"),
        )

    def load_tls(self) -> tuple[ssl.SSLContext | None, ssl.SSLContext | None]:
        """Return the contexts for accepting and for dialing; raises `NodeError`."""
        if (tls := self.tls) is None:
            return None, None
        try:
            accepting = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
            load_chain(accepting, tls.certificate, tls.key)
            return accepting, verifying_context(tls.authority)
        except PemFileError as error:
            raise NodeError(str(error)) from None
        except OSError as error:
            raise NodeError(
                f"the files of {tls} cannot be used: {error}; each must be a PEM file, and the key "
                "that of the certificate, without a password"
            ) from error


def encode_secret(secret: object) -> bytes:
    """Return the secret as bytes; raises `TypeError`."""
    if not isinstance(secret, str | bytes):
        raise TypeError(f"secret must be str or bytes, not {type(secret).__name__}")
    return secret.encode() if isinstance(secret, str) else secret


def check_machine(machine: object) -> None:
    """Raise `TypeError` unless this is a `StateMachine`."""
    if isinstance(machine, type):
        raise TypeError(f"pass an instance of {machine.__name__}, not the class")
    for name in ("apply", "snapshot", "restore"):
        method = getattr(machine, name, None)
        if not callable(method) or iscoroutinefunction(method) or isasyncgenfunction(method):
            raise TypeError(f"the state machine needs a method `{name}` that is not `async`")
        if name != "snapshot" and isgeneratorfunction(method):
            raise TypeError(f"`{name}` must not yield, since its body would never run")
    if isinstance(machine, PersistentStateMachine):
        # A wrong `restore` would otherwise fail only when this node lags.
        for method in (machine.apply, machine.restore):
            try:
                signature(method).bind(b"", 0)
            except TypeError:
                raise TypeError(
                    "`apply` and `restore` of a `PersistentStateMachine` take the index, too"
                ) from None


def check_member(node_id: object, address: str | None) -> None:
    """Raise `ValueError` for a name, or an address at which other nodes cannot dial."""
    if not isinstance(node_id, str) or not 0 < len(node_id.encode()) <= NODE_ID_BYTES_MAX:
        raise ValueError(f"a node id is a str of 1 to {NODE_ID_BYTES_MAX} bytes, not {node_id!r}")
    if address is not None and is_wildcard(_split(f"the address of {node_id}", address)[0]):
        raise ValueError(f"other nodes cannot dial {node_id} at {address}; that is one for listen")


def check_timeout(seconds: float) -> None:
    """Raise `ValueError` unless a call can wait so long."""
    if not 0 < seconds < inf:
        raise ValueError(f"timeout_seconds must be positive and finite, not {seconds}")


def _split(what: str, address: object) -> tuple[str, int]:
    try:
        return split_address(str(address))
    except ValueError as error:
        raise ValueError(f"{what}, {address!r}, is not 'host:port': {error}") from None
