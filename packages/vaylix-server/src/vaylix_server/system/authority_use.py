"""Which certificate authorities the real connections of this process rely on."""

from __future__ import annotations

import math
import ssl
import time
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Final
from weakref import WeakKeyDictionary

if TYPE_CHECKING:
    from collections.abc import Iterable

    from cryptography import x509


# An authority stays in use for so long after its last connection, which covers nightly jobs.
RECENT: Final = timedelta(days=2)


class AuthorityUse:
    """Observes the handshakes of contexts. Used on the loop's thread only.

    It holds one time for each trusted certificate, and one entry for each open connection.
    """

    def __init__(self) -> None:
        # Certificates are named by their DER encoding.
        self._trusted: set[bytes] = set()
        self._used_at: dict[bytes, datetime] = {}
        self._open: WeakKeyDictionary[ssl.SSLObject, frozenset[bytes]] = WeakKeyDictionary()
        # Those of the latest dialed connection, since all links may be reconnecting.
        self._last_dialed: frozenset[bytes] = frozenset()
        self._own = b""
        # The monotonic time of the last handshake with a dialed node.
        self.dialed_at = -math.inf
        use = self

        class Observed(ssl.SSLObject):
            def do_handshake(self) -> None:
                super().do_handshake()
                use.note_handshake(self)

        # One class for all reloads, since each class is a reference cycle.
        self._observed_class = Observed

    def observe(self, context: ssl.SSLContext) -> None:
        """Note the handshakes of a context from now on."""
        if context.verify_mode != ssl.CERT_NONE:
            context.sslobject_class = self._observed_class

    def note_handshake(self, connection: ssl.SSLObject) -> None:
        """Note the authorities by which the other side has been verified."""
        chain = _verified_chain(connection)
        # A node dials its own address to detect a copy of itself.
        if self._own in chain[:1]:
            return
        if not connection.server_side:
            self.dialed_at = time.monotonic()
        if used := frozenset(self._trusted.intersection(chain)):
            self._open[connection] = used
            self._used_at |= dict.fromkeys(used, datetime.now(UTC))
            if not connection.server_side:
                self._last_dialed = used

    def trust(self, authorities: Iterable[bytes], own: bytes) -> None:
        """Follow these authorities, and forget all others. `own` is this server's certificate."""
        self._trusted, self._own = set(authorities), own
        self._used_at = {each: at for each, at in self._used_at.items() if each in self._trusted}

    def forget(self, authorities: set[bytes]) -> None:
        """Count only the later handshakes as a use of these authorities."""
        self._used_at = {each: at for each, at in self._used_at.items() if each not in authorities}
        for connection, used in list(self._open.items()):
            self._open[connection] = used - authorities

    def refresh(self, now: datetime) -> None:
        """Count the open connections as a use at this time."""
        used = self._trusted.intersection(frozenset().union(*set(self._open.values())))
        self._used_at |= dict.fromkeys(used, now)

    def is_used(self, encoded: bytes, authority: x509.Certificate, now: datetime) -> bool:
        """Return whether an authority is in use, or was until it expired."""
        used_at = self._used_at.get(encoded)
        return used_at is not None and used_at >= min(now, authority.not_valid_after_utc) - RECENT

    def of_dialed_nodes(self) -> frozenset[bytes]:
        """Return the authorities of the nodes that this one has dialed."""
        dialed = [used for tls, used in self._open.items() if not tls.server_side]
        return self._last_dialed.union(*dialed)


def _verified_chain(connection: ssl.SSLObject) -> list[bytes]:
    """Return the chain up to its root; a resumed session has none."""
    if hasattr(connection, "get_verified_chain"):
        return connection.get_verified_chain() or []
    # Before Python 3.13 only the object below has this method.
    chain = connection._sslobj.get_verified_chain()  # type: ignore[attr-defined]  # noqa: SLF001
    return [ssl.PEM_cert_to_DER_cert(link.public_bytes()) for link in chain or ()]
