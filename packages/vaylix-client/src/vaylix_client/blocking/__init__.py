"""The blocking client, and a pool of them for threads.

A command is declared once, as a static method that returns `Call[T]`. Call it on an instance: a
client or pool returns a `T`, and a pipeline or transaction a `Pending[T]`.

`vaylix_client` has the options, items and errors.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_client._base.lazy_names import load_name

__all__ = ["Client", "Lock", "Pipeline", "Pool", "Transaction", "Watch", "connect"]

if TYPE_CHECKING:
    from vaylix_client.blocking._client import Client, Pipeline, Transaction, connect
    from vaylix_client.blocking._lock import Lock
    from vaylix_client.blocking._pool import Pool
    from vaylix_client.blocking._watch import Watch
else:
    # Loaded at the first access, since the shell mostly needs only a connection of this package.
    _MODULES = {
        "vaylix_client.blocking._client": ("Client", "Pipeline", "Transaction", "connect"),
        "vaylix_client.blocking._lock": ("Lock",),
        "vaylix_client.blocking._pool": ("Pool",),
        "vaylix_client.blocking._watch": ("Watch",),
    }

    def __getattr__(name: str) -> object:
        return load_name(__name__, name, _MODULES)

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})
