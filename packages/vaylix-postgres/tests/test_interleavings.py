"""One writer pauses between its read and its write while another works."""

import asyncio
from concurrent.futures import ThreadPoolExecutor, wait

import psycopg
import pytest

from vaylix_postgres import PostgresStore
from vaylix_server.interfaces import EngineKeys
from vaylix_storage import make_entry


def put(view, key, value=b"on"):
    return {key: make_entry(value, 1, 0, view.revisions[0])}


def caller(kind, url):
    """Return a blocking function that changes keys, or reads them."""

    async def call(keys, change=None):
        store = kind(url)
        named = EngineKeys(
            keys, without_value=(), value_bytes_max=99, with_revisions=True, revision_count=1
        )
        try:
            if change is None:
                return (await store.read(named)).entries
            return await store.transact(named, change)
        finally:
            await store.close()

    return lambda *arguments: asyncio.run(call(*arguments))


def absent_keys_have_no_write_skew(paused, other):
    keys = [b"a1", b"a2"]

    def claim(key):
        return lambda view: {} if view.entries else put(view, key)

    paused(keys, claim(keys[0]), lambda: other(keys, claim(keys[1])))
    assert len(other(keys)) == 1


def present_keys_have_no_write_skew(paused, other):
    keys = [b"p1", b"p2"]

    def values(entries):
        return sorted(entry.value for entry in entries.values())

    def leave(key):
        return lambda view: {} if b"off" in values(view.entries) else put(view, key, b"off")

    other(keys, lambda view: put(view, keys[0]) | put(view, keys[1]))
    paused(keys, leave(keys[0]), lambda: other(keys, leave(keys[1])))
    assert values(other(keys)) == [b"off", b"on"]


def a_token_grows_after_its_key_came_and_went(paused, other):
    key, tokens = b"token", []

    def come_and_go():
        other([key], lambda view: tokens.append(view.revisions[0]) or put(view, key))
        other([key], lambda _: {key: None})

    paused([key], lambda view: put(view, key), come_and_go)
    assert all(entry.revision > tokens[-1] for entry in other([key]).values())


def no_fenced_write_follows_a_read_of_the_next_holder(paused, other):
    lock, data, seen = b"lock", b"data", []

    def fenced(view):
        return put(view, data) if view.entries[lock].value == b"on" else {}

    def take_over():
        other([lock], lambda view: put(view, lock, b"next"))
        seen.append(other([data]))

    other([lock], lambda view: put(view, lock))
    paused([lock, data], fenced, take_over)
    assert seen == [other([data])]


@pytest.mark.medium
def test_overlapping_writers_are_serializable(postgres):
    url = postgres.new_database()
    call = caller(PostgresStore, url)

    def paused(keys, change, meanwhile):
        started = []

        def pause(view):
            if not started:
                started.append(threads.submit(meanwhile))
                while wait(started, 0.01).not_done:
                    if sql.execute("SELECT FROM pg_locks WHERE NOT granted").rowcount:
                        break
            return change(view)

        call(keys, pause)
        started[0].result()

    with ThreadPoolExecutor(1) as threads, psycopg.connect(url, autocommit=True) as sql:
        absent_keys_have_no_write_skew(paused, call)
        present_keys_have_no_write_skew(paused, call)
        a_token_grows_after_its_key_came_and_went(paused, call)
        no_fenced_write_follows_a_read_of_the_next_holder(paused, call)
        assert sql.execute("SELECT FROM vaylix_entries WHERE version = 0").rowcount == 0
