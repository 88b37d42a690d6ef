"""Which runs a repeated ATOMIC holds back, in which order they go on, and the bounds."""

import asyncio

import pytest

from vaylix_protocol import ErrorCode, error_reply
from vaylix_server.write import reservations
from vaylix_server.write.reservations import Reservations
from vaylix_server.write.run import FutureOwner, Run
from vaylix_storage import AtomicResult
from vaylix_storage import commands as log

CONFLICT = AtomicResult(0, succeeded=False, revision=0, results=(), items=(), is_repeat=False)
SUCCESS = AtomicResult(0, succeeded=True, revision=1, results=(), items=(), is_repeat=False)


@pytest.fixture(autouse=True)
def _no_timeout(monkeypatch):
    monkeypatch.setattr(reservations, "HOLD_SECONDS", 1000)


class Path:
    def __init__(self):
        self.submitted = []
        self.reservations = Reservations(self.submitted.append)

    def write(self, key, owner=None):
        run = Run(owner or FutureOwner(), None)
        run.add_write(b"", log.Incr(key), 100)
        self.reservations.offer(run)
        return run

    def attempt(self, key, reservation_id):
        run = Run(FutureOwner(), None)
        atomic = log.Atomic((log.RevisionGuard(key, 1),), (log.Set(key, b""),))
        run.add_write(b"", log.Bounded(atomic, 100), 100)
        run.reservation_id = reservation_id
        self.reservations.offer(run)
        return run


async def test_the_next_attempt_goes_before_the_writes_to_its_keys():
    path = Path()
    first = path.attempt(b"k", 7)
    held = path.write(b"k")
    free = path.write(b"other")
    behind = path.write(b"other", held.owner)
    read = Run(FutureOwner(), None)
    read.add_read(b"", log.Get(b"k"))
    path.reservations.offer(read)
    first.owner.settle(first, [CONFLICT])
    assert path.submitted == [first, free, read]
    second = path.attempt(b"k", 7)
    assert path.submitted == [first, free, read, second, held, behind]
    assert not path.reservations.is_active


async def test_rivals_for_a_key_reserve_it_in_turn():
    path = Path()
    first, rival, write = path.attempt(b"k", 7), path.attempt(b"k", 8), path.write(b"k")
    second = path.attempt(b"k", 7)
    assert path.submitted == [first, second, rival]
    again = path.attempt(b"k", 8)
    assert path.submitted[3:] == [again, write]


@pytest.mark.parametrize("ending", ["success", "refusal", "failure", "change of users"])
async def test_a_reservation_ends_at_once_unless_its_attempt_conflicts(ending):
    path, error = Path(), error_reply(ErrorCode.NOT_LEADER)
    first, held = path.attempt(b"k", 7), path.write(b"k")
    if ending == "failure":
        first.owner.fail(first, error)
    elif ending == "change of users":
        change = Run(FutureOwner(), None)
        change.change = object()
        path.reservations.offer(change)
    else:
        first.owner.settle(first, [SUCCESS if ending == "success" else error])
    assert path.submitted[:2] == [first, held]


async def test_a_reservation_ends_if_no_attempt_follows_its_conflict(monkeypatch):
    monkeypatch.setattr(reservations, "HOLD_SECONDS", 0.001)
    path = Path()
    first, held = path.attempt(b"k", 7), path.write(b"k")
    first.owner.settle(first, [CONFLICT])
    await asyncio.sleep(0.002)
    assert path.submitted == [first, held]


@pytest.mark.parametrize(("limit", "bound"), [("HELD_RUNS_MAX", 2), ("HELD_BYTES_MAX", 200)])
async def test_all_reservations_end_when_too_much_is_held(monkeypatch, limit, bound):
    monkeypatch.setattr(reservations, limit, bound)
    path = Path()
    runs = [path.attempt(b"k", 7), path.write(b"k"), path.write(b"k")]
    assert path.submitted == runs[:1]
    runs.append(path.write(b"k"))
    assert path.submitted == runs
