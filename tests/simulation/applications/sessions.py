import asyncio
import base64

from simulation import log_time
from simulation.applications.base import Application, Counter
from simulation.ports import call_http, client_error
from simulation.reached import State, reach
from simulation.rules import expect, require
from simulation.world.loop import loop
from vaylix_client.errors import ClientError, NotSentError

_TTL_SECONDS = 10
_SLOW_SECONDS = 5


def _is_alive(until):
    """Whether a session that lasts until this time cannot have expired."""
    return loop.now < until - log_time.skipped_seconds(2 * _TTL_SECONDS)


class Sessions(Application):
    """Counts under a lock of the HTTP port. Each host follows a folder by blocking queries."""

    pause_seconds = 4.0

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self._folder, self._lock = self.prefix + "seen/", self.prefix + "lock"
        self._counter = Counter(self._folder + "count")
        self._sessions, self._held_until, self._seen, self._asked = {}, {}, {}, {}

    async def step(self, host):
        node = self.draw.choice([*self.site.nodes.values()])
        session, until = await self._session(host, node)
        if not (await call_http(node, "PUT", f"kv/{self._lock}?acquire={session}"))[0]:
            reach(State.HTTP_LOCK_CONTENDED)
            return
        if _is_alive(until):
            others = [each for each, end in self._held_until.items() if _is_alive(end)]
            require(not others, "a lock of the HTTP port has one holder", others)
        self._held_until[host.name] = until
        try:
            await asyncio.sleep(self.draw.uniform(0, 1.5))
            await self._counter.add(self._count(node, session, until))
            await call_http(node, self.draw.choice(("PUT", "DELETE")), f"kv/{self._folder}flag")
        finally:
            del self._held_until[host.name]
            # A release with an unknown outcome could end a later hold of the same session.
            kept = self._sessions.pop(host.name)
            await call_http(node, "PUT", f"kv/{self._lock}?release={session}")
            self._sessions[host.name] = kept

    async def run_in_background(self, host):
        index, slow_refusals = 0, []
        while True:
            nodes = [*self.site.nodes.values()]
            # A node that is paused, cut off or without a log takes seconds to refuse, so chance
            # alone may reach no other in time. The first error may only have ended a long query.
            others = [each for each in nodes if each not in slow_refusals[1:]]
            # An avoided node may have recovered, and be the only one that serves.
            has_choice = any(each.process and not each.paused_in for each in others)
            others = others if has_choice else nodes
            node = self._asked[host.name] = self.draw.choice(others)
            began = loop.now
            try:
                path = f"kv/{self._folder}?recurse&index={index}&wait=10m"
                entries, later = await call_http(node, "GET", path, seconds=700)
                before, self._seen[host.name] = self._seen.get(host.name, {}), _values(entries)
                self._counter.observe(self._count_in(_values(entries)), self._count_in(before))
                is_same = before == _values(entries)
                require(is_same or later != index, "the index changes with the keys", node, index)
                index, slow_refusals = later, []
            except ClientError:
                if loop.now - began > _SLOW_SECONDS:
                    slow_refusals.append(node)
            await asyncio.sleep(0.5)

    async def verify(self, host):
        await self._counter.read_with(host.client)
        present = _values(
            (await call_http(self.site.leader, "GET", f"kv/{self._folder}?recurse"))[0]
        )
        for name, seen in self._seen.items():
            rule = "a blocking query sees the last change"
            expect(seen == present, rule, name, self._asked[name], seen, "not", present)

    async def _session(self, host, node):
        began, (session, until) = loop.now, self._sessions.get(host.name, (None, 0))
        if session is None or not (await call_http(node, "PUT", f"session/renew/{session}"))[0]:
            require(not _is_alive(until), "a session lasts for its TTL", session)
            options = {"TTL": f"{_TTL_SECONDS}s", "LockDelay": "1s"}
            session = (await call_http(node, "PUT", "session/create", options))[0]["ID"]
        # As in Consul, a session ends after twice its TTL.
        self._sessions[host.name] = session, began + 1.9 * _TTL_SECONDS
        return self._sessions[host.name]

    async def _count(self, node, session, until):
        key = self._counter.key
        entries, index = await call_http(node, "GET", f"kv/{key}")
        count = self._count_in(_values(entries)) + 1
        value = base64.b64encode(b"%d" % count).decode()
        check = {"Verb": "check-session", "Key": self._lock, "Session": session}
        write = {"Verb": "cas", "Key": key, "Value": value, "Index": index if entries else 0}
        reply, _ = await call_http(node, "PUT", "txn", [{"KV": check}, {"KV": write}])
        if errors := reply.get("Errors"):
            has_lock = errors[0]["OpIndex"] > 0
            require(has_lock or not _is_alive(until), "a session keeps its lock", errors)
            raise client_error(NotSentError, str(errors))
        return count

    def _count_in(self, values):
        return int(values.get(self._counter.key, 0))


def _values(entries):
    return {each["Key"]: base64.b64decode(each["Value"] or "") for each in entries or ()}
