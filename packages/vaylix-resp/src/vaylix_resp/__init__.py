"""The Redis protocol for a Vaylix server: `vaylix --listen resp=127.0.0.1:6379`.

Every server imports this module at its start, so all else is imported only for `--listen resp`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_server import hookimpl

if TYPE_CHECKING:
    from vaylix_server.wire_protocols import Client, Codec, Service, ServiceContext, WireProtocol

__all__ = ["vaylix_wire_protocols"]


@hookimpl
def vaylix_wire_protocols() -> list[WireProtocol]:
    """Register the protocol `resp`."""
    # The worker for scripts imports this package, and starts faster without the server's settings.
    from vaylix_server.wire_protocols import WireProtocol, WireSetting  # noqa: PLC0415

    scripts = WireSetting(
        name="scripts",
        choices=("on", "off"),
        default="on",
        help="Whether Redis clients may run Lua scripts.",
    )
    # Cache libraries store whole pages, and name all their keys in one command or transaction.
    limits = {
        "max_request_payload_bytes": 8 * 1024**2,
        "max_value_bytes": 4 * 1024**2,
        "max_keys_per_batch": 10_000,
        # It counts MULTI, too.
        "max_transaction_queue_len": 10_001,
    }
    return [
        WireProtocol(
            name="resp",
            new_codec=_new_codec,
            settings=(scripts,),
            new_service=_new_service,
            default_limits=limits,
            # redis-py sends a request again after 5 s, though it may have been applied.
            reply_timeout_seconds=3.6,
        )
    ]


def _new_service(context: ServiceContext) -> Service:
    from vaylix_resp._connection.codec import RespService  # noqa: PLC0415 - see above.

    return RespService(context)


def _new_codec(client: Client, service: Service | None) -> Codec:
    from vaylix_resp._connection.codec import RespCodec, RespService  # noqa: PLC0415 - see above.

    assert isinstance(service, RespService)
    return RespCodec(client, service)
