"""A follower of a `LocalCluster` that is behind its leader."""

import asyncio

from support.local_cluster import lose_messages, until
from vaylix_replication.messages import Append, ReadIndexReply


class Lag:
    """Keeps entries from a node while it is on."""

    def __init__(self, monkeypatch, node) -> None:
        self.is_on = False
        self._index_replies = 0

        def is_lost(message) -> bool:
            self._index_replies += isinstance(message, ReadIndexReply)
            return self.is_on and isinstance(message, Append)

        lose_messages(monkeypatch, node, is_lost)

    async def ask(self, client, *request):
        """Send a request while the node lags, and let it catch up only then."""
        assert self.is_on
        seen, reply = self._index_replies, asyncio.ensure_future(client.ask(*request))

        async def has_made_a_round_trip() -> bool:
            if self._index_replies > seen:
                return True
            assert not reply.done(), f"answered without a read index: {reply.result()}"
            return False

        await until(has_made_a_round_trip)
        self.is_on = False
        return await reply
