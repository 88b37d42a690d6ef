"""Writes below a prefix in each way, while programs follow it.

Each write also sets a *receipt*, a new key with a known lifetime. That shows whether the write was
applied, at which revision and at which time. So the model is exact, also after an unknown outcome,
and it takes nothing from the history of a server.
"""

import asyncio
from contextlib import suppress

import vaylix_client
from simulation import resets
from simulation.applications.base import Application
from simulation.changes import VALUE_BYTES_KEPT, Edit, Replay, entry_of, events_of
from simulation.node import OPERATOR
from simulation.reached import State, reach
from simulation.rules import expect, require
from simulation.world.loop import Process, loop
from simulation.world.network import network
from vaylix_client._connection.updates import parse_cursor
from vaylix_client.errors import ClientError, OutcomeUnknownError, UnsupportedCommandError

_KEY_COUNT = 5
_RECEIPT_MS = 10**12
# The shortest ends within a round trip. Equal ones in a transaction end together.
_LIFETIMES_MS = (1, 40, 700, 700, 3000)
_COMMANDS = ("set", "set", "set", "delete", "expire", "expire", "persist")
_LARGE_VALUE = bytes(VALUE_BYTES_KEPT + 1)

# The programs that a CLEAR or a restore has left without their application.
_survivors = []


class Followers(Application):
    """Each host has a program that follows the prefix and one key. It crashes, and resumes."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self._followed = self.prefix + "followed/"
        self._keys = [f"{self._followed}{number}" for number in range(_KEY_COUNT)]
        # By receipt: the edits of each write that may have been applied.
        self._writes, self._acknowledged = {}, set()
        self._latest_receipt = None
        self._programs = {}

    async def run_in_background(self, host):
        followers = _Follower(self._followed, is_prefix=True), _Follower(self._keys[0])
        self._programs[host.name] = _Program(self.site, host, followers, self.draw)

    async def step(self, host):
        program, kind = self._programs[host.name], self.draw.random()
        if kind < 0.06:
            # These writes arrive between the pages of its listing.
            program.start_anew(self._latest_receipt)
            for _ in range(10):
                await self._write(host.client, self._draw_edits())
            return
        writes = [self._draw_edits() for _ in range(self.draw.randint(1, 2))]
        if kind < 0.1:
            # The second write usually replaces the value before that is sent.
            writes = [[Edit("set", self._keys[0], each)] for each in (_LARGE_VALUE, b"small")]
        elif kind < 0.25:
            program.disturb()
        calls = (self._write(host.client, edits) for edits in writes)
        for error in filter(None, await asyncio.gather(*calls, return_exceptions=True)):
            raise error

    def _draw_edits(self):
        edits = []
        for key in self.draw.sample(self._keys, self.draw.randint(0, 3)):
            command, lifetime_ms = self.draw.choice(_COMMANDS), self.draw.choice(_LIFETIMES_MS)
            if command == "set":
                value = b"%d" % next(self.workload.numbers)
                edits.append(Edit(command, key, value, self.draw.choice((0, lifetime_ms))))
            else:
                edits.append(Edit(command, key, None, lifetime_ms if command == "expire" else 0))
        return edits

    async def _write(self, client, edits):
        # A lone SET is no transaction. It is its own receipt, so that is followed, too.
        folder = self.prefix if edits else self._followed
        receipt = f"{folder}receipts/{next(self.workload.numbers)}"
        self._writes[receipt] = [*edits, Edit("set", receipt, b"1", _RECEIPT_MS)]
        try:
            await _send(client, self._writes[receipt])
        except ClientError as error:
            if not isinstance(error, OutcomeUnknownError):
                del self._writes[receipt]
            raise
        self._acknowledged.add(receipt)
        self._latest_receipt = receipt

    async def verify(self, host):
        served = [each.name for each in self.workload.served_hosts]
        followers = [each for name in served for each in self._programs[name].followers]
        if not self.site.has_history:
            expect(all(each.was_refused for each in followers), "a follower is never left silent")
            return
        # The reads that follow know the write of each of these updates.
        received = [each.updates[:] for each in followers]
        began_ms = await _time_of(self.site.leader)
        items = await host.client.read_prefix(self.prefix)
        writes = self._applied_writes(items)
        events = events_of(writes.values())
        replays = [Replay(events, each.covers) for each in followers]
        for replay, updates in zip(replays, received, strict=True):
            for update, receipt in updates:
                replay.take(update, parse_cursor(update.cursor).time_ms)
                is_present = receipt is None or update.revision >= writes[receipt][0]
                require(is_present, "a new follower begins with the present", receipt)
        revision = max((each for each, _, _ in writes.values()), default=0)
        for follower, replay in zip(followers, replays, strict=True):
            missing = replay.missing_events(revision, began_ms)
            expect(not missing, "a follower is never left silent", follower, f"{missing!s:.600}")
            follower.expect_mirror(items)
        await self._verify_survivors(host, served)

    def _applied_writes(self, items):
        receipts = {item.key: item for item in items if "/receipts/" in item.key}
        lost, surplus = self._acknowledged - receipts.keys(), receipts.keys() - self._writes.keys()
        require(not lost, "no acknowledged write is lost", sorted(lost))
        require(not surplus, "no write is applied twice, or after its refusal", sorted(surplus))
        return {
            key: (item.revision, item.expires_at_ms - _RECEIPT_MS, self._writes[key])
            for key, item in receipts.items()
        }

    async def _verify_survivors(self, host, served):
        """All keys were replaced below their open streams, or after they had saved a cursor."""
        for program in [*_survivors]:
            if program.host.name in served and program.process.withheld is None:
                items = await host.client.read_prefix(program.followers[0].name)
                for follower in program.followers:
                    follower.expect_mirror(items)
                reach(State.FOLLOWER_OUTLASTS_RESTORE)
                _survivors.remove(program)
                program.process.kill()


class _Follower:
    """What a program has saved about a key or prefix."""

    def __init__(self, name, *, is_prefix=False):
        self.name, self._is_prefix = name, is_prefix
        # Each with the receipt of the last write before the cursor was forgotten, if any.
        self.updates = []
        self.cursor, self._mirror, self._required_receipt = None, {}, None
        self.has_model, self.was_refused = True, False

    def __repr__(self):
        return self.name

    def covers(self, key):
        return key.startswith(self.name) if self._is_prefix else key == self.name

    def resume(self, client):
        follow = client.follow_prefix if self._is_prefix else client.follow
        return follow(self.name, after=self.cursor)

    def forget_cursor(self, latest_receipt):
        self.cursor, self._required_receipt = None, latest_receipt

    def save(self, update):
        require(self.cursor or update.is_reset, "a new follower begins with the present", self)
        if update.is_reset:
            self._require_cause_of_reset()
            self._mirror.clear()
        self.updates.append((update, self._required_receipt))
        self.cursor = update.cursor
        for action, item in update.changes:
            if action == "put":
                self._mirror[item.key] = entry_of(item)
                reach(State.PUT_WITHOUT_VALUE, when=not item.has_value)
            elif action != "renew":
                self._mirror.pop(item.key, None)
            elif entry := self._mirror.get(item.key):
                self._mirror[item.key] = entry._replace(expires_at_ms=item.expires_at_ms)

    def _require_cause_of_reset(self):
        if self.cursor and self.has_model:
            time_ms = parse_cursor(self.cursor).time_ms
            has_restart = resets.has_restart_since(time_ms)
            has_cause = has_restart or resets.has_overflow_since(time_ms)
            require(has_cause, "a follower is not reset without a cause", self, self.cursor)
            reach(State.RESET_AFTER_RESTART if has_restart else State.RESET_AFTER_OVERFLOW)

    def expect_mirror(self, items):
        stored = {item.key: entry_of(item) for item in items if self.covers(item.key)}
        wrong = sorted({key for key, _ in stored.items() ^ self._mirror.items()})
        expect(self.cursor and not wrong, "a mirror equals the store in the end", self, wrong)


class _Program:
    """Its followers share a client. It does not end with the other applications of its host."""

    def __init__(self, site, host, followers, draw):
        self.host, self.followers = host, followers
        self._site, self._draw = site, draw
        host.process.resources[self] = self._lose_model
        self._start()

    def disturb(self):
        """Freeze or crash for a while."""
        if self.process.withheld is None:
            is_crash = self._draw.random() < 0.6
            (self.process.kill if is_crash else self.process.freeze)()
            end = self._start if is_crash else self.process.thaw
            loop.call_outside(self._draw.uniform(0, 4), end)

    def start_anew(self, latest_receipt):
        if self.process.withheld is None:
            self.process.kill()
            for follower in self.followers:
                follower.forget_cursor(latest_receipt)
            self._start(is_congested=True)

    def _lose_model(self):
        _survivors.append(self)
        for follower in self.followers:
            follower.has_model = False

    def _start(self, *, is_congested=False):
        self.process = Process(self.host.name, self.host.process.host)
        if is_congested or self._draw.random() < 0.3:
            network.congested.add(self.process)
        client = vaylix_client.Pool(self.host.url(OPERATOR))
        for follower in self.followers:
            self.process.run_in_background(self._keep_following(client, follower))

    async def _keep_following(self, client, follower):
        count = len(follower.updates)
        while True:
            try:
                await self._follow(client, follower)
            except UnsupportedCommandError as error:
                require(not self._site.has_history, "a server with a history streams", error)
                follower.was_refused = True
                return
            except ClientError as error:
                # Until a server has served it, a follower fails like any other call.
                require(len(follower.updates) == count, "a watch outlasts each fault", error)
            await asyncio.sleep(1)

    async def _follow(self, client, follower):
        is_resuming = follower.cursor is not None
        async with follower.resume(client) as watch:
            while True:
                # A call that is cancelled loses no update.
                with suppress(TimeoutError):
                    async with asyncio.timeout(self._draw.choice((None, None, 0.01))):
                        update = await watch.next()
                    follower.save(update)
                    reach(State.FOLLOWER_RESUMED, when=is_resuming and not update.is_reset)
                    is_resuming = False
                if self._draw.random() < 0.05:
                    await asyncio.sleep(1)


async def _send(client, edits):
    if len(edits) == 1:
        await _call(client, edits[0])
        return
    async with client.transaction() as transaction:
        for edit in edits:
            _call(transaction, edit)


def _call(target, edit):
    if edit.command == "set":
        return target.set(edit.key, edit.value, px=edit.lifetime_ms or None)
    if edit.command == "expire":
        return target.expire(edit.key, edit.lifetime_ms / 1000)
    return getattr(target, edit.command)(edit.key)


async def _time_of(node):
    return (await node.ask("read probe")).now_ms
