"""Audits which new nodes are admitted, and locks out addresses that guess the password.

The table of failures is not that of logins, so neither can lock the other. A lock never applies to
a node that authenticates with the cluster secret, which cannot be guessed.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final

from vaylix_node.internal.network.wire import StreamError
from vaylix_protocol import ErrorCode
from vaylix_server.access.authenticator import lockout_policy_of
from vaylix_server.access.lockout import LockoutTable
from vaylix_server.cluster.dialect import PEER_NAME

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_node.internal.members.state import StateStore
    from vaylix_node.internal.network.wire import Hello
    from vaylix_server.cluster.events import Events
    from vaylix_server.settings import Settings
    from vaylix_server.telemetry.metrics import Metrics


# A new node repeats its handshake until it is a member. So many are remembered, and audited once.
REMEMBERED_NODES_MAX: Final = 256
_FAILURE: Final = "peer_auth_failure"


class PeerLockout:
    """Sees the outcome of handshakes. Used on the loop's thread only."""

    def __init__(
        self,
        settings: Settings,
        *,
        store: StateStore,
        events: Events,
        metrics: Metrics,
        now_ms: Callable[[], int],
    ) -> None:
        self._store = store
        self._events = events
        self._metrics = metrics
        self._now_ms = now_ms
        self._records_all = settings.audit_commands
        # The address is also the name, so that no failure counts against other addresses.
        self.table = LockoutTable(lockout_policy_of(settings))
        self._admitted: deque[tuple[str, str, str]] = deque(maxlen=REMEMBERED_NODES_MAX)

    def on_proof(self, hello: Hello, address: str, is_correct: bool) -> None:  # noqa: FBT001
        """Record the proof of a node that has dialed; raises `StreamError` if it is locked out."""
        state = self._store.state
        is_member = state is not None and hello.cluster_id == state.cluster_id
        is_locked = self.is_locked(address)
        if is_locked and not is_member:
            self._metrics.auth_locked_attempts += 1
            raise StreamError(
                f"too many failed peer logins from {address}; correct the password, then wait or "
                f"run `unlock user {PEER_NAME}` at {self._store.node_id}"
            )
        if not is_correct:
            self._metrics.auth_failures += 1
            if not is_locked:
                self._record_failure(hello, address)
        elif not is_member:
            self.table.record_success(address, address)
            self.on_authenticated(hello, address)

    def on_authenticated(self, hello: Hello, address: str) -> None:
        """Audit a node that has authenticated with the credentials, if it is new."""
        node = (hello.node_id, hello.directory_id, address)
        if not hello.cluster_id and node not in self._admitted:
            self._admitted.append(node)
            self._events.audit("peer_admission", _details(hello, address))

    def is_locked(self, address: str) -> bool:
        """Return whether proofs of the credentials from an address are refused unseen."""
        return self.table.is_locked(address, address, self._now_ms())

    def locks(self) -> list[tuple[str, str, int]]:
        """Return the locks as `Authenticator.locks` does, under the name `PEER_NAME`."""
        locks = self.table.locks(self._now_ms())
        return [(PEER_NAME, address, seconds) for _, address, seconds in locks if address]

    def unlock(self, username: str) -> int:
        """End all locks if the name is `PEER_NAME`; return how many that were."""
        locks = self.locks() if username == PEER_NAME else []
        for _, address, _ in locks:
            self.table.unlock(address, self._now_ms())
        return len(locks)

    def _record_failure(self, hello: Hello, address: str) -> None:
        locks = self.table.record_failure(address, address, self._now_ms()) is not None
        details = _details(hello, address) | {"locked": str(locks).lower()}
        if self._records_all:
            self._events.audit(_FAILURE, details)
        else:
            self._events.audit_refusal(_FAILURE, address, ErrorCode.AUTH_FAILED.code, details)
        if locks:
            self._metrics.auth_locked_attempts += 1
            self._events.warn_of_caller(
                address,
                f"no new node is admitted from {address} for "
                f"{self.table.policy.lockout_seconds} s: too many failed peer logins; "
                f"`unlock user {PEER_NAME}` ends that",
            )


def _details(hello: Hello, address: str) -> dict[str, str]:
    return {"node_id": hello.node_id, "directory_id": hello.directory_id, "address": address}
