"""A write whose outcome a client recovers, by the steps of protocol.md."""

from contextlib import closing, suppress

import vaylix_protocol as vtp
from simulation.node import OPERATOR, RefusedError
from simulation.reached import State, reach
from simulation.rules import require
from vaylix_protocol.recovery import entry_key, read_entry

# The login is the first request of a connection.
_REQUEST_ID = (2).to_bytes(16, "big")
_CANNOT_TELL = "SRV-036"


class RecoverableWrite:
    """An increment that was applied. Its connection stays open."""

    def __init__(self, node, client, command, index):
        self._node, self._client, self._command, self._index = node, client, command, index

    @classmethod
    async def send(cls, site):
        node = await site.find_leader()
        command = vtp.parse_command(f"incr recoverable/{next(site.numbers)}")
        index = int((await node.ask("health"))["last_applied_index"])
        client = await node.log_in(OPERATOR, vtp.Capabilities.RECOVERY)
        await node.exchange(client, command)
        return cls(node, client, command, index)

    async def recover_at(self, node):
        """The node has the result, or says that it cannot tell. Silence would mean: send again."""
        question = vtp.RecoverAfter(self._client.hello.server_id, _REQUEST_ID, self._index)
        try:
            with closing(await node.log_in(OPERATOR)) as client:
                entries = dict((await node.exchange(client, question)).pairs)
        except RefusedError as error:
            if error.code != _CANNOT_TELL:
                raise
            reach(State.OUTCOME_BEHIND_SNAPSHOT, when=node.process.has_installed_snapshot)
            return
        entry = entries.get(entry_key(_REQUEST_ID))
        is_found = entry is not None and read_entry(entry, self._command).value == 1
        require(is_found, "a recovery of outcomes denies no applied write", node, entries)
        reach(State.OUTCOME_RECOVERED)

    def close(self):
        self._client.close()

    async def require_closed(self):
        """After a recovery, a request that arrives late on the old connection is not applied."""
        with suppress(RefusedError):
            reply = await self._node.exchange(self._client, self._command)
            require(False, "a connection writes nothing after its recovery", self._node, reply)
