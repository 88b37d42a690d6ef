"""Reports the lock waiters of this node to the leader, and passes the leader's calls on to them.

- A *waiter* is a selector of a WAIT whose count is `UNTIL_FREE`. Its revision is the ticket.
- A waiter is reported when it arrives, when it gives up, once a second, and to each new leader. So
  a lost message is made up for, and the waiters of a lost node are soon absent.
- Without a leader that keeps queues, as under one of release 0.19, this node keeps its own.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from vaylix_protocol import UNTIL_FREE
from vaylix_server.cluster.messages import LockNews

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_protocol import Selector
    from vaylix_server.cluster.node import ClusterNode
    from vaylix_server.waits.lock_offers import LockOffers
    from vaylix_server.waits.registry import Wait


# Not Final: tests change it.
REPORT_SECONDS = 1.0
# Stands for this node; no member has that name.
_HERE: Final = ""


class LockWaiters:
    """`wake` has a WAIT answered soon with this position. For the loop's thread only.

    `on_news` is called when the queues may have begun to watch a key.
    """

    def __init__(
        self,
        cluster: ClusterNode | None,
        offers: LockOffers,
        wake: Callable[[Wait, int], None],
        on_news: Callable[[], None],
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._cluster = cluster
        self._offers = offers
        self._wake = wake
        self._on_news = on_news
        offers.call = lambda node, key, ticket: self._send(node, LockNews(key, [ticket], "called"))
        if cluster is not None:
            cluster.on_lock_news = self._receive
        self._waiters: dict[bytes, dict[int, tuple[Wait, int]]] = {}
        self._leader = _HERE
        self._report_at = 0.0

    def add(self, wait: Wait) -> None:
        """Report the waiters of a WAIT."""
        for position, selector in enumerate(wait.selectors):
            if is_for_lock(selector):
                self.poll()
                key, ticket = selector.name, selector.tag.revision
                self._waiters.setdefault(key, {})[ticket] = (wait, position)
                self._send(self._leader, LockNews(key, [ticket], "present"))

    def remove(self, wait: Wait) -> None:
        """Forget a WAIT that has been answered or cancelled."""
        for position, selector in enumerate(wait.selectors):
            key, ticket = selector.name, selector.tag.revision
            waiters = self._waiters.get(key)
            if waiters is not None and waiters.get(ticket) == (wait, position):
                del waiters[ticket]
                if not waiters:
                    del self._waiters[key]
                # A client without tickets may give up by letting its WAIT time out.
                if not wait.will_return or ticket < 0:
                    self._send(self._leader, LockNews(key, [ticket], "absent"))

    def poll(self) -> None:
        """Report all waiters if that is due."""
        leader = (None if self._cluster is None else self._cluster.lock_leader) or _HERE
        if leader != self._leader or self._loop.time() >= self._report_at:
            self._leader, self._report_at = leader, self._loop.time() + REPORT_SECONDS
            for key, waiters in self._waiters.items():
                self._send(leader, LockNews(key, list(waiters), "present"))
            self._offers.prune()

    def _receive(self, sender: str, news: LockNews) -> None:
        for ticket in news.tickets:
            if news.state == "present":
                self._offers.join(sender, news.key, ticket)
            elif news.state == "absent":
                self._offers.leave(sender, news.key, ticket)
            elif sender == self._leader and ticket in self._waiters.get(news.key, ()):
                self._wake(*self._waiters[news.key][ticket])
        self._on_news()

    def _send(self, node: str, news: LockNews) -> None:
        if self._cluster is None or node == _HERE:
            self._receive(_HERE, news)
        else:
            self._cluster.send_lock_news(node, news)


def is_for_lock(selector: Selector) -> bool:
    """Return whether a selector asks for the offer of a lock."""
    return selector.tag.count == UNTIL_FREE and not selector.is_prefix
