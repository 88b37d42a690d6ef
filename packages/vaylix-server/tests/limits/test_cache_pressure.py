"""Near the memory limit caches shrink first, and they grow again when that is over or in vain."""

from contextlib import asynccontextmanager

import pytest

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster, until
from support.reloads import Configured
from vaylix_server.app import housekeeping
from vaylix_server.limits import allocator, cache_pressure
from vaylix_server.settings import Settings
from vaylix_server.testing import serve_in_memory

LIMIT = 1_000_000
# A page counts 1000 bytes against its quota.
PAGE = b"x" * 866
WARNING = "the caches shrink below their sizes"


class Process:
    """Seems to hold `base`, which rises by `growth` at each check, and `factor` times the data."""

    def __init__(self):
        self.base, self.growth, self.factor, self.table = 0, 0, 0, None

    def held_bytes(self):
        self.base += self.growth
        return self.base + (self.factor and self.factor * self.table.content_bytes)


@pytest.fixture
def process(monkeypatch):
    process = Process()
    monkeypatch.setattr("vaylix_server.app.composition.resident_bytes", process.held_bytes)
    monkeypatch.setattr("vaylix_server.app.live_settings.container_limit", lambda: LIMIT)
    monkeypatch.setattr(housekeeping, "TICK_SECONDS", 0.005)
    monkeypatch.setattr(cache_pressure, "STEP_SECONDS", 3600)
    monkeypatch.setattr(allocator, "_INTERVAL_SECONDS_MIN", 0)
    monkeypatch.setattr(allocator.Trimmer, "trim", lambda _: None)
    return process


@asynccontextmanager
async def serve_full_caches(tmp_path, process):
    settings = Settings(memory_quotas="a/*=80000:evict,b/*=40000:evict,a/kept/*=5000")
    async with serve_in_memory(tmp_path, settings) as server:
        process.table = server.server.services.keyspace.table
        client = await server.login()
        await fill(client)
        yield server, client


async def fill(client):
    keys = [
        b"%b/%04d" % (name, n) for name, count in ((b"a", 80), (b"b", 40)) for n in range(count)
    ]
    assert await client.ask(vtp.MSet(tuple((key, PAGE) for key in keys))) == vtp.Ok()


async def until_keys(client, is_wanted):
    async def has_them():
        return is_wanted((await client.ask(vtp.DbSize())).value)

    await until(has_them)


async def until_caches_keep_all(server, client):
    async def may_grow():
        return server.server.services.memory.cache_pressure.share == 1

    await until(may_grow)
    await fill(client)
    assert await client.ask(vtp.DbSize()) == vtp.CountReply(120)


async def test_all_caches_shrink_by_a_step_and_grow_again_when_memory_is_free(tmp_path, process):
    async with serve_full_caches(tmp_path, process) as (server, client):
        process.base, process.factor = 808_000, 1
        await until_keys(client, lambda count: count < 106)
        caches = dict((await client.ask(vtp.Info())).pairs)[b"usage.caches"]
        assert caches == b"a/*=69000/80000,b/*=34000/40000"
        assert server.output.getvalue().count(WARNING) == 1
        process.base = 0
        await until_caches_keep_all(server, client)


async def test_a_node_whose_last_cache_is_removed_holds_no_other_back(tmp_path, process):
    async with serve_full_caches(tmp_path, process) as (server, client):
        process.base = 912_000
        await until_keys(client, lambda count: count < 106)
        await Configured(server.server).reload(memory_quotas=Settings().memory_quotas)
        await until_caches_keep_all(server, client)


async def test_at_the_limit_caches_shrink_and_protected_keys_stay(tmp_path, process):
    async with serve_full_caches(tmp_path, process) as (_, client):
        once = vtp.Atomic((), (vtp.Incr(b"n"),), vtp.Once(b"a/once", 600_000))
        lock, session = vtp.Set(b"a/lock", b"0a" * 16 + b":"), vtp.Set(b"a/kept/session", b"v")
        await client.ask_all([once, lock, session])
        # The process grows with each check, so all steps follow immediately.
        process.base, process.growth = LIMIT, 30_000

        async def takes_a_lock():
            return await client.ask(vtp.Set(b"other", b"token")) == vtp.Ok()

        await until_keys(client, lambda count: count == 4)
        process.base, process.growth = LIMIT, 0
        await until(takes_a_lock)
        assert await client.ask(vtp.Del((b"a/once", lock.key, session.key))) == vtp.CountReply(3)


async def test_emptied_caches_work_again_if_they_did_not_hold_the_memory(
    tmp_path, process, monkeypatch
):
    async with serve_full_caches(tmp_path, process) as (server, client):
        monkeypatch.setattr(cache_pressure, "STEP_SECONDS", 0.02)
        process.base = 920_000
        await until_keys(client, lambda count: count < 120)
        await until_caches_keep_all(server, client)
        process.base = 950_000
        await until_keys(client, lambda count: count < 120)
        assert server.output.getvalue().count(WARNING) == 1


async def add_other_keys(client, count):
    """Write `count` keys that take as much as a hundred pages each, and return them."""
    keys = tuple(b"o/%04d" % number for number in range(count))
    value = PAGE + b"x" * 99_000
    assert await client.ask(vtp.MSet(tuple((key, value) for key in keys))) == vtp.Ok()
    return keys


async def test_caches_keep_their_sizes_if_other_keys_have_filled_the_memory(tmp_path, process):
    async def is_refused():
        return isinstance(await client.ask(vtp.Set(b"a/0000", PAGE)), vtp.ErrorReply)

    async def has_grown():
        return process.base > 2 * LIMIT

    async with serve_full_caches(tmp_path, process) as (server, client):
        others = await add_other_keys(client, 8)
        process.base, process.growth = LIMIT, 30_000
        await until(is_refused)
        process.base = LIMIT
        assert await client.ask(vtp.Del(others)) == vtp.CountReply(8)
        await until(has_grown)
        assert await client.ask(vtp.DbSize()) == vtp.CountReply(120)
        assert WARNING not in server.output.getvalue()


async def test_caches_shrink_beside_more_other_keys_that_leave_enough_memory(tmp_path, process):
    async with serve_full_caches(tmp_path, process) as (_, client):
        await add_other_keys(client, 6)
        process.base, process.growth = LIMIT, 30_000
        await until_keys(client, lambda count: count == 6)


def shares(*observations, weight=0.25):
    """Return the share after each pair of a load and the time of the last trim."""
    pressure = cache_pressure.CachePressure(0.9, 0.85, lambda _: None)
    return [
        pressure.observe(load, 1, weight, at, at) or pressure.share for load, at in observations
    ]


def test_a_step_waits_for_a_trim_unless_the_load_rises_or_writes_are_refused():
    observed = shares((0, 0), (0.9, 0), (0.9, 1), (0.91, 2), (0.91, 4), (0.94, 4), (1, 4), (1, 4))
    assert observed == [1, 1, 7 / 8, 7 / 8, 6 / 8, 5 / 8, 4 / 8, 3 / 8]


@pytest.mark.parametrize(("load", "share"), [(0.97, 1), (0.99, 0)])
def test_emptied_caches_stay_empty_only_in_the_last_two_percent(load, share):
    assert shares(*((load, 3 * step) for step in range(20)))[7:] == [0] + [share] * 12


def test_caches_that_are_a_tiny_part_of_the_limit_shrink_only_in_the_last_two_percent():
    assert shares((0.92, 0), (0.97, 3), (0.97, 6), (0.99, 9), weight=0.005) == [1, 1, 1, 7 / 8]


def test_the_threshold_returns_once_memory_is_free():
    in_vain = [(0.92, 3 * step) for step in range(9)]
    assert shares(*in_vain, (0.91, 30), (0.8, 33), (0.91, 36))[-3:] == [1, 1, 7 / 8]


@pytest.mark.medium
@pytest.mark.parametrize(
    ("quota_gib", "limit_gib", "needed_gib"), [(2, 8, None), (3, 8, 12), (1 / 32, 1 / 8, 3 / 16)]
)
async def test_a_member_warns_at_its_start_if_a_snapshot_may_not_fit_beside_its_quotas(
    tmp_path, quota_gib, limit_gib, needed_gib
):
    quotas, limit = f"a/*={int(quota_gib * 2**30)}:evict", int(limit_gib * 2**30)
    async with LocalCluster(tmp_path, 1, memory_quotas=quotas, max_memory_bytes=limit) as cluster:
        output = cluster.nodes[0].output.getvalue()
    assert ("unable to catch up by a snapshot" in output) == bool(needed_gib)
    assert not needed_gib or f"raise the limit to {int(needed_gib * 2**30)}" in output
