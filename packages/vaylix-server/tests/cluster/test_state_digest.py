"""What the digest of a state covers, and when one is computed."""

import asyncio
from types import SimpleNamespace

import pytest

from vaylix_server.access import ReconcileAdmin
from vaylix_server.cluster.monitors.data_check import confirmed_value
from vaylix_server.snapshots.digest_rounds import DigestRounds
from vaylix_server.snapshots.iteration_lock import IterationLock
from vaylix_server.state.digest import Digest, StateHasher
from vaylix_server.state.machine import StateMachine
from vaylix_server.state.sections import StateLoader, StateSnapshot
from vaylix_storage import BatchKind, Keyspace
from vaylix_storage.commands import Clear, RestoreBegin
from vaylix_storage.keyspace._entry import make_entry

NOW_MS = 1000
KEYS = [b"%d" % number for number in range(1500)]
both_tables = pytest.mark.parametrize("native", [None, False])


def state(native=None, key=b"k", entry=(b"v", 2, NOW_MS + 1, 3), password="hash", counter=0):
    machine = StateMachine(keyspace := Keyspace(native=native))
    keyspace.set_all([b"before revisions"], [b""], 0)
    keyspace.enable_revisions()
    keyspace.set_all(KEYS, KEYS, 0)
    keyspace.table.put(key, make_entry(*entry))
    keyspace.table.revision += counter
    machine.apply_change(ReconcileAdmin("ann", password))
    machine.last_timestamp_ms = NOW_MS
    return machine


def finish(hasher):
    while (digest := hasher.step()) is None:
        pass
    return digest


def digest_of(machine):
    return finish(StateHasher(machine))


@both_tables
def test_the_digest_of_a_state_changes_only_with_the_scheme(native):
    assert digest_of(state(native)) == Digest(scheme=1, index=0, term=0, value=3248950955498)


def test_each_field_of_an_entry_the_counter_and_the_users_count():
    changed = [
        state(),
        state(key=b"j"),
        state(entry=(b"w", 2, NOW_MS + 1, 3)),
        state(entry=(b"v", 3, NOW_MS + 1, 3)),
        state(entry=(b"v", 2, NOW_MS + 2, 3)),
        state(entry=(b"v", 2, NOW_MS + 1, 2)),
        state(entry=(b"v", 2, NOW_MS + 1, 3, 1)),
        state(counter=1),
        state(password="other"),
    ]
    assert len(set(map(digest_of, changed))) == len(changed)


@both_tables
def test_expired_keys_a_snapshot_and_later_changes_do_not_count(native):
    snapshot = StateSnapshot(state(), created_at_ms=0)
    loader = StateLoader(machine := StateMachine(Keyspace(native=native)), snapshot.meta)
    for section, plain, _ in iter(snapshot.next_chunk, None):
        loader.add(section, plain)
    loader.finish()
    machine.keyspace.table.put(b"expired", make_entry(b"v", 1, NOW_MS, 1))
    hasher = StateHasher(machine)
    assert machine.keyspace.expire_step(100 * NOW_MS, 100) == 2
    machine.keyspace.set_all(KEYS[:9], KEYS[1:10], 100 * NOW_MS)
    machine.keyspace.apply([Clear()], 100 * NOW_MS, want_results=False)
    assert finish(hasher) == digest_of(state())


@pytest.mark.parametrize(
    ("voters", "values", "confirmed"),
    [
        ("abc", {"a": 1, "b": 2, "c": 2}, 2),
        ("abc", {"a": 1, "b": 2, "c": 3}, None),
        ("abc", {"a": 1, "b": 2, "replica": 2}, None),
        ("abcd", {"a": 1, "b": 2, "c": 2}, None),
        ("a", {"a": 1, "replica": 2}, None),
        ("a", {"a": 1, "replica": 1}, 1),
    ],
)
def test_a_majority_of_all_voters_and_two_nodes_confirm_a_digest(voters, values, confirmed):
    assert confirmed_value(values, list(voters)) == confirmed


async def test_a_round_begins_with_each_period_and_yields_to_snapshots_and_restores():
    machine, digests, snapshots = state(), [], SimpleNamespace(current=None)
    lock = IterationLock(SimpleNamespace(snapshots=snapshots))
    DigestRounds(machine, lock, period_seconds=1, is_wanted=lambda: True, on_digest=digests.append)

    def apply(time_ms):
        place = {"first_index": machine.last_applied + 1, "count": 1, "term": 1}
        machine.advance(SimpleNamespace(**place, kind=BatchKind.NOOP, timestamp_ms=time_ms))

    async def hashed():
        while lock.cancel_background:
            await asyncio.sleep(0)
        return [digest.index for digest in digests]

    for time_ms in (1999, 2000, 2001):
        apply(time_ms)
    assert await hashed() == [2]
    apply(3000)
    async with lock.exclusive():
        apply(4000)
        StateSnapshot(machine, created_at_ms=0).close()
    apply(5000)
    assert await hashed() == [2, 6]
    apply(6000)
    snapshots.current = SimpleNamespace(index=8)
    assert await hashed() == [2, 6]
    lock.is_snapshot_due = True
    apply(7000)
    assert await hashed() == [2, 6]
    lock.is_snapshot_due = False
    apply(8000)
    machine.keyspace.apply([RestoreBegin(bytes(16))], 8000, want_results=False)
    assert await hashed() == [2, 6]
