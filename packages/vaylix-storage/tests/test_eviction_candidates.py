"""Which keys a table offers for eviction, in the native and the pure form."""

import random

import pytest

from vaylix_storage import Keyspace, KeyspaceDump, load_keyspace_chunk
from vaylix_storage import commands as c
from vaylix_storage.internal import SHARD_COUNT
from vaylix_storage.testing import random_command

QUOTAS = ((b"a/kept/", 2**30), (b"a/", 2**30), (b"b/", 2**30), (b"", 2**30))
CACHES = {b"a/": 1000, b"b/": 1000}
A, B = 1, 2


@pytest.fixture(params=[False, None], ids=["pure", "native"])
def native(request):
    return request.param


@pytest.fixture
def keyspace(native):
    keyspace = Keyspace(native=native)
    keyspace.table.has_revisions = True
    keyspace.table.set_quotas(QUOTAS, CACHES)
    return keyspace


def store(keyspace, keys):
    keyspace.apply([c.Set(key, b"v") for key in keys], 1, want_results=False)


def candidates(keyspace, quota=A, size_bytes=2**40):
    while keyspace.table.count_shard():
        pass
    return [key for key, *_ in keyspace.table.eviction_candidates(quota, 1, size_bytes, 0)]


@pytest.mark.parametrize("seed", range(3))
def test_the_candidates_are_the_live_keys_of_the_cache_after_any_commands(keyspace, seed):
    chance, table = random.Random(seed), keyspace.table
    cached = {A: [b"a/", b"a/1", b"a/kept"], B: [b"b/1", b"b/2"]}
    keys = [*cached[A], *cached[B], b"a", b"a/kept/1", b"other"]
    for now_ms in range(1, 600, 30):
        commands = [
            random_command(chance, keys, with_revisions=True, with_kinds=True) for _ in range(8)
        ]
        undone = c.Exec((c.Del(tuple(keys)), c.Set(b"a/new", b"x"), c.Incr(b"a/new")))
        keyspace.apply([*commands, undone], now_ms, want_results=False)
        for quota, own in cached.items():
            assert set(table.eviction_candidates(quota, now_ms, 2**40, 2)) == {
                (key, entry.revision, len(key) + len(entry.value) + 128, entry.value[:2])
                for key in own
                if (entry := table.find(key, now_ms))
            }


def test_a_quota_that_does_not_evict_has_no_candidates(keyspace):
    store(keyspace, [b"a/kept/1", b"a/1", b"other"])
    assert candidates(keyspace, 0) == candidates(keyspace, 3) == []
    with pytest.raises(IndexError):
        candidates(keyspace, 4)


def test_a_search_ends_at_the_size_or_at_its_bound_and_the_next_finds_other_keys(keyspace):
    store(keyspace, [b"a/%05d" % number for number in range(5000)])
    first, second = (candidates(keyspace, size_bytes=10 * 136) for _ in range(2))
    assert len({*first, *second}) == 20
    assert 1000 < len(candidates(keyspace)) <= 1024


def test_old_keys_that_the_caller_keeps_hide_no_newer_key(keyspace):
    store(keyspace, [*(b"a/lock%d" % number for number in range(3000)), b"a/page"])
    assert any(b"a/page" in candidates(keyspace) for _ in range(20))


def test_old_writes_go_first(keyspace):
    keys = [b"a/%05d" % number for number in range(2000)]
    store(keyspace, keys)
    assert sum(key < keys[1000] for key in candidates(keyspace, size_bytes=200 * 136)) > 150


def test_the_native_form_keeps_keys_that_are_read(keyspace):
    keys = [b"a/%05d" % number for number in range(2000)]
    store(keyspace, keys)
    reads = [*map(c.Get, keys[:250]), c.MGet(tuple(keys[250:500]))]
    keyspace.apply(reads, 1, want_results=True)
    found = candidates(keyspace, size_bytes=200 * 136)
    assert (min(found) >= keys[500]) == keyspace.table.is_native


def fill_to_its_size(keyspace, count):
    keyspace.table.set_quotas(QUOTAS, {b"a/": count * 136})
    keys = [b"a/%05d" % number for number in range(count)]
    store(keyspace, keys)
    return keys


def test_a_new_key_stays_until_its_first_read_although_all_older_keys_were_read(keyspace):
    keys = fill_to_its_size(keyspace, 100)
    keyspace.apply([c.MGet(tuple(keys[:-9]))], 1, want_results=True)
    for number in range(100, 500):
        keys.append(b"a/%05d" % number)
        store(keyspace, keys[-1:])
        keyspace.apply([c.Del(tuple(candidates(keyspace, size_bytes=1)))], 1, want_results=False)
        assert keyspace.apply([c.Get(keys[-10])], 1, want_results=True) == [b"v"]


def test_the_native_form_keeps_keys_that_were_read_during_the_first_fill(keyspace):
    keys = fill_to_its_size(keyspace, 2000)
    keyspace.apply([c.MGet(tuple(keys[:200]))], 1, want_results=True)
    found = candidates(keyspace, size_bytes=100 * 136)
    assert (min(found) >= keys[200]) == keyspace.table.is_native


def test_a_search_for_no_bytes_finds_nothing_and_ages_one_shard(keyspace):
    keys = fill_to_its_size(keyspace, 2000)
    keyspace.apply([c.MGet(tuple(keys))], 1, want_results=True)
    assert not any(candidates(keyspace, size_bytes=0) for _ in range(4 * SHARD_COUNT))
    keyspace.apply([c.MGet(tuple(keys[:200]))], 1, want_results=True)
    found = candidates(keyspace, size_bytes=200 * 136)
    assert (min(found) >= keys[200]) == keyspace.table.is_native


@pytest.mark.parametrize("counts_while_loading", [True, False])
def test_keys_of_a_snapshot_are_candidates(keyspace, native, counts_while_loading):
    source, loaded = Keyspace(native=native), Keyspace(native=native)
    store(source, [b"a/1", b"a/kept/1"])
    store(keyspace, [b"a/old"])
    if counts_while_loading:
        loaded.table.set_quotas(QUOTAS, CACHES)
    dump = KeyspaceDump(source.begin_iteration())
    while (chunk := dump.next_chunk()) is not None:
        load_keyspace_chunk(loaded, chunk[0])
    keyspace.replace_with(loaded)
    assert set(candidates(keyspace)) == {b"a/1"}


def test_the_last_of_64_quotas_can_evict(keyspace):
    prefixes = [b"%02d/" % number for number in range(64)]
    store(keyspace, prefixes)
    sizes = dict.fromkeys(prefixes, 1)
    keyspace.table.set_quotas(tuple(sizes.items()), sizes)
    assert set(candidates(keyspace, 63)) == {b"63/"}
