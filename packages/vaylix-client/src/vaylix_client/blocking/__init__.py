"""The blocking client, and a pool of them for threads.

A command is declared once, as a static method that returns `Call[T]`. Call it on an instance: a
client or pool returns a `T`, and a pipeline or transaction a `Pending[T]`.

`vaylix_client` has the options, items and errors.
"""

from __future__ import annotations

from vaylix_client.blocking._client import Client, Pipeline, Transaction, connect
from vaylix_client.blocking._lock import Lock
from vaylix_client.blocking._pool import Pool
from vaylix_client.blocking._watch import Watch

__all__ = ["Client", "Lock", "Pipeline", "Pool", "Transaction", "Watch", "connect"]
