"""Consul's key/value API for a Vaylix server: `vaylix --listen consul=127.0.0.1:8500`.

Every server imports this module at its start, so all else is imported only for `--listen consul`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_server import hookimpl
from vaylix_server.wire_protocols import WireProtocol

if TYPE_CHECKING:
    from vaylix_server.wire_protocols import Client, Codec, Service, ServiceContext

__all__ = ["vaylix_wire_protocols"]

# Consul holds a request this long during an election, and its clients are made for that.
_REPLY_SECONDS: Final = 7.0


@hookimpl
def vaylix_wire_protocols() -> list[WireProtocol]:
    """Register the protocol `consul`."""
    # One request becomes commands on many keys and their companions.
    limits = {
        "max_request_payload_bytes": 8 * 1024**2,
        "max_value_bytes": 512 * 1024,
        "max_keys_per_batch": 10_000,
        "max_transaction_queue_len": 10_000,
    }
    return [
        WireProtocol(
            name="consul",
            new_codec=_new_codec,
            new_service=_new_service,
            default_limits=limits,
            reply_timeout_seconds=_REPLY_SECONDS,
            speaks_http=True,
        )
    ]


def _new_service(context: ServiceContext) -> Service:
    from vaylix_consul._service import ConsulService  # noqa: PLC0415 - see above.

    return ConsulService(context, _REPLY_SECONDS)


def _new_codec(client: Client, service: Service | None) -> Codec:
    from vaylix_consul._codec import HttpCodec  # noqa: PLC0415 - see above.
    from vaylix_consul._service import ConsulService  # noqa: PLC0415 - see above.

    assert isinstance(service, ConsulService)
    return HttpCodec(client, service)
