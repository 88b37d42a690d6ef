"""Opens TCP connections to peers, with TLS if the node has it."""

from __future__ import annotations

import asyncio
import ssl
from typing import TYPE_CHECKING, Final

from vaylix_node.internal.network.keepalive import keep_alive
from vaylix_node.internal.system.addresses import split_address

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_node.internal.network.resolver import Resolver
    from vaylix_node.internal.options import Terms


# For each IP address of a host. Includes the handshake of TLS, but not the lookup.
CONNECT_TIMEOUT_SECONDS: Final = 2.0


class Dialer:
    """Connects protocols to addresses. Used on the loop's thread only.

    `tls` returns the present context. A connection ends when what it has sent stays unacknowledged
    for `user_timeout_ms`; otherwise the kernel retransmits for many minutes.
    """

    def __init__(
        self,
        resolver: Resolver,
        tls: Callable[[], ssl.SSLContext | None],
        user_timeout_ms: int,
        terms: Terms,
    ) -> None:
        self._resolver = resolver
        self._tls = tls
        self._terms = terms
        self._user_timeout_ms = user_timeout_ms

    async def dial(self, address: str, make_protocol: Callable[[], asyncio.Protocol]) -> None:
        """Connect to the first IP address of the host that accepts; raises OSError."""
        try:
            host, port = split_address(address)
        except ValueError as error:
            raise OSError(f"the address is not host:port: {error}") from None
        failure: OSError | None = None
        try:
            for ip in await self._resolver.resolve(host):
                try:
                    await self._connect(host, (ip, port), make_protocol)
                except ssl.SSLCertVerificationError as error:
                    raise OSError(_describe_certificate_error(host, error, self._terms)) from None
                except ssl.SSLError:
                    raise
                except OSError as error:
                    # A refusal says that the machine is there and the server is not.
                    if not isinstance(failure, ConnectionRefusedError):
                        failure = error
                else:
                    return
            raise failure or OSError(f"{host} has no IP address")
        finally:
            # Its traceback refers to this frame.
            del failure

    async def _connect(
        self, host: str, target: tuple[str, int], make_protocol: Callable[[], asyncio.Protocol]
    ) -> None:
        context = self._tls()
        async with asyncio.timeout(CONNECT_TIMEOUT_SECONDS):
            transport, _ = await asyncio.get_running_loop().create_connection(
                make_protocol, *target, ssl=context, server_hostname=host if context else None
            )
        keep_alive(transport, self._user_timeout_ms)


def _describe_certificate_error(
    host: str, error: ssl.SSLCertVerificationError, terms: Terms
) -> str:
    return (
        f"its certificate is not accepted ({error.verify_message}): it must be valid for {host}, "
        f"and come from an authority that {terms.peer_authority} names on this node"
    )
