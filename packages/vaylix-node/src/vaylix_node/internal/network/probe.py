"""Finds out who answers at an address: a handshake, after which nothing is sent."""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_node.internal.network.links import PeerWriter, describe_failure
from vaylix_node.internal.network.wire import StreamError

if TYPE_CHECKING:
    from vaylix_node.internal.network.links import LinkOwner
    from vaylix_node.internal.network.wire import Hello


class ProbeError(Exception):
    """The expected node is not at an address.

    `is_silent` says that nothing has answered there, `is_other_node` that another node has.
    Neither holds for a refusal, which may pass.
    """

    def __init__(self, reason: str, *, is_silent: bool, is_other_node: bool) -> None:
        super().__init__(reason)
        self.is_silent = is_silent
        self.is_other_node = is_other_node


class Probe(PeerWriter):
    """One handshake with the node of a name and a data directory, which may be this node."""

    def __init__(self, peers: LinkOwner, name: str, directory_id: str) -> None:
        super().__init__(peers, name)
        self._directory_id = directory_id
        self._has_answer = False
        self._is_silent = True
        self.address = ""

    async def run(self, address: str) -> None:
        """Return if the node authenticates at the address; raises `ProbeError`."""
        self.address = address
        try:
            await self.connect(address)
        except Exception as error:
            raise ProbeError(
                describe_failure(error), is_silent=self._is_silent, is_other_node=self._has_answer
            ) from error
        finally:
            self.end("")

    def data_received(self, data: bytes) -> None:
        """Handle the replies of the handshake."""
        self._is_silent = False
        super().data_received(data)

    def on_reached_self(self) -> None:
        """Note that the hello of this probe has arrived at the node that has sent it."""
        self._has_answer = True
        if self._name == self.own_hello.node_id:
            self._begin(self.own_hello)
        else:
            self.end(f"{self.own_hello.node_id} answers there, not {self._name}")

    def _authorize(self, hello: Hello) -> bytes:
        self._has_answer = True
        key = super()._authorize(hello)
        if hello.directory_id != self._directory_id:
            raise StreamError(
                f"{self._name} answers with another data directory; remove it from the cluster "
                "and add it again"
            )
        return key

    def _begin(self, hello: Hello) -> None:
        del hello
        if not self.authenticated.done():
            self.authenticated.set_result(None)
