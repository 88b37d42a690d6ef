"""READ, ATOMIC and ADD pass the checks of every command, and a refused one changes nothing."""

from __future__ import annotations

import asyncio
import json
import threading
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

import vaylix_protocol as vtp
import vaylix_storage as storage
from vaylix_protocol import Add, Atomic, Ok, Once, Read, RevisionGuard, Set, ValueGuard
from vaylix_protocol._reply_codec import encode_response
from vaylix_server.commands.translate import reply_of
from vaylix_server.connections.flow_control import SESSION_WEIGHT_MAX, VALUE_WEIGHT, command_weight
from vaylix_server.settings import Settings
from vaylix_server.testing import serve_in_memory
from vaylix_storage import commands as log

OPEN = Settings(disable_auth=True, slow_command_threshold_ms=0)
PASSWORD = "a long password 1"
ONCE = Once(b"done", 60_000)
WRITE = Set(b"k", b"v")
ABSENT = RevisionGuard(b"k", 0)
DENIED = vtp.error_reply(vtp.ErrorCode.PERMISSION_DENIED)


async def test_a_write_needs_the_revision_that_was_read(tmp_path) -> None:
    async with serve_in_memory(tmp_path, OPEN) as server:
        client = await server.handshake()
        created = await client.ask(Atomic((ABSENT,), (WRITE, Add(b"n", 2), vtp.Del((b"x",)))))
        assert created.results == (Ok(), vtp.Sum(2, None), vtp.CountReply(0))
        (item,) = (await client.ask(Read((b"k",)))).items
        assert item == vtp.Item(b"k", b"v", created.revision, 0)
        stale = await client.ask(Atomic((ABSENT,), (Set(b"k", b"w"),)))
        assert (stale.succeeded, stale.results, stale.items) == (False, (), (item,))
        current = await client.ask(
            Atomic((RevisionGuard(b"k", item.revision),), (Set(b"k", b"w"),))
        )
        assert current.revision > created.revision


async def test_once_runs_a_request_one_time_and_refuses_another(tmp_path) -> None:
    async with serve_in_memory(tmp_path, OPEN) as server:
        client = await server.handshake()
        request = Atomic((), (Add(b"n", 1),), ONCE)
        first, second, other = await client.ask_all(
            [request, request, Atomic((), (Add(b"n", 2),), ONCE)]
        )
        assert (first.is_repeat, second.is_repeat) == (False, True)
        assert (second.revision, second.results) == (first.revision, first.results)
        assert other.code == "ENG-018"
        assert await client.ask(vtp.Get(b"n")) == vtp.Value(b"1")


@pytest.mark.parametrize(
    ("request_", "cause"),
    [
        (Atomic((), (WRITE,), Once(b"done", 0)), "lifetime of 0 ms; let it live longer"),
        (Atomic((), (WRITE,), Once(b"k", 1)), "names the once key 'k'; use a key of its own"),
        (Atomic((RevisionGuard(b"done", 0),), (WRITE,), ONCE), "names the once key"),
        (Atomic((), (WRITE, vtp.Rename(b"k", b"done")), ONCE), "names the once key"),
        (Atomic((), (WRITE, vtp.Get(b"k")), ONCE), "command 2 (GET) returns a stored value"),
        (Atomic((), (WRITE, vtp.MGet((b"k",))), ONCE), "(MGET)"),
        (Atomic((), (WRITE, vtp.GetDel(b"x")), ONCE), "(GETDEL)"),
        (Atomic((), (WRITE, vtp.GetEx(b"x")), ONCE), "(GETEX)"),
        (Atomic((), (Set(b"k", b"v", return_previous=True),), ONCE), "(SET)"),
    ],
)
async def test_a_request_that_once_cannot_record_is_refused(tmp_path, request_, cause) -> None:
    async with serve_in_memory(tmp_path, OPEN) as server:
        client = await server.handshake()
        reply = await client.ask(request_)
        assert reply.code == "ENG-019"
        assert cause in reply.message
        assert await client.ask(vtp.DbSize()) == vtp.CountReply(0)


async def test_quotas_apply_to_every_guard_and_command(tmp_path) -> None:
    settings = replace(
        OPEN,
        user="root",
        password="password",
        max_key_bytes=4,
        max_value_bytes=8,
        max_keys_per_batch=2,
        max_transaction_queue_len=3,
    )

    def requests(extra: int) -> list[tuple[Atomic, str]]:
        key, value, keys = b"k" * (4 + extra), b"v" * (8 + extra), (b"k",) * (2 + extra)
        return [
            (Atomic((ABSENT,) * (vtp.GUARDS_MAX + extra), (WRITE,)), "257 guards"),
            (Atomic((), (WRITE,) * (3 + extra)), "--max-transaction-queue-len"),
            (Atomic((RevisionGuard(key, 0),), (WRITE,)), "--max-key-bytes"),
            (Atomic((), (WRITE, vtp.ExpireMs(key, 1, is_absolute=True))), "--max-key-bytes"),
            (Atomic((), (WRITE,), Once(key, 1)), "--max-key-bytes"),
            (Atomic((ValueGuard(b"k", value),), (WRITE,)), "--max-value-bytes"),
            (Atomic((), (WRITE, vtp.MSet(((b"k", value),)))), "--max-value-bytes"),
            (Atomic((), (WRITE, vtp.Del(keys))), "--max-keys-per-batch"),
            (Read(keys), ""),
            (Read((key,)), ""),
            (Add(b"n" + key[1:], 1), ""),
        ]

    async with serve_in_memory(tmp_path, settings) as server:
        client = await server.handshake()
        for request, remedy in requests(1):
            reply = await client.ask(request)
            assert reply.code == "SRV-013"
            assert remedy in reply.message
        assert await client.ask(vtp.DbSize()) == vtp.CountReply(0)
        for request, _ in requests(0):
            assert not isinstance(await client.ask(request), vtp.ErrorReply), request


async def test_a_reply_that_is_too_large_for_the_client_changes_nothing(tmp_path) -> None:
    async with serve_in_memory(tmp_path, OPEN) as server:
        client = await server.handshake()
        assert await client.ask(Set(b"big", bytes(3000))) == Ok()
        small = await server.handshake(vtp.ConnectionSettings(max_frame_bytes=2048))
        for request in (
            Read((b"big",)),
            Atomic((), (WRITE, vtp.GetDel(b"big"))),
            Atomic((RevisionGuard(b"big", 0),), (WRITE,), ONCE),
        ):
            assert (await small.ask(request)).code == "SRV-013"
        assert await client.ask(vtp.Scan(0)) == vtp.ScanPage(0, (b"big",))


async def test_a_failed_command_undoes_the_others_and_names_the_remedy(tmp_path) -> None:
    async with serve_in_memory(tmp_path, OPEN) as server:
        client = await server.handshake()
        assert await client.ask(vtp.MSet(((b"n", b"007"), (b"t", b"text")))) == Ok()
        for request in (Add(b"n", 1), Atomic((), (WRITE, Add(b"n", 1)), ONCE)):
            reply = await client.ask(request)
            assert reply.code == "ENG-015"
            assert reply.message.endswith("007; ADD needs the canonical form, so set the key to 7")
        assert (await client.ask(Add(b"t", 1))).message.endswith("not a valid integer: text")
        assert await client.ask(Add(b"k", 2**63 - 1)) == vtp.Sum(2**63 - 1, None)
        assert (await client.ask(Add(b"k", 1))).code == "ENG-016"
        assert await client.ask(vtp.Exists(b"done")) == vtp.Bool(False)


async def test_the_largest_numbers_are_accepted(tmp_path) -> None:
    async with serve_in_memory(tmp_path, OPEN) as server:
        client = await server.handshake()
        most = 2**64 - 1
        parts = (Add(b"n", 1, most), vtp.ExpireMs(b"n", most), vtp.ExpireMs(b"n", most, True))
        request = Atomic((), parts, Once(b"done", most))
        first, second = await client.ask_all([request, request])
        assert first.results == second.results
        assert not (
            await client.ask(Atomic((RevisionGuard(b"n", most, most),), (WRITE,)))
        ).succeeded


async def test_a_lock_can_be_renewed_and_released_when_memory_is_full(tmp_path) -> None:
    async with serve_in_memory(tmp_path, OPEN) as server:
        client = await server.handshake()
        held = (RevisionGuard(b"k", (await client.ask(Atomic((), (WRITE,)))).revision),)
        server.server.services.memory.is_full = True
        release = (vtp.Del((b"k",)),)
        for request in (Add(b"n", 1), Atomic(held, (*release, WRITE)), Atomic(held, release, ONCE)):
            assert (await client.ask(request)).code == "SRV-013"
        for parts in ((vtp.Get(b"k"),), (vtp.ExpireMs(b"k", 60_000),), release):
            assert (await client.ask(Atomic(held, parts))).succeeded


@pytest.mark.parametrize("switch", [vtp.MaintenanceOn(), vtp.ClusterMaintenanceOn()])
async def test_maintenance_refuses_writes_and_allows_reads(tmp_path, switch) -> None:
    async with serve_in_memory(tmp_path, OPEN) as server:
        client = await server.handshake()
        assert await client.ask(switch) == Ok()
        for request in (Add(b"n", 1), Atomic((), (WRITE,)), Atomic((), (), ONCE)):
            assert (await client.ask(request)).code == "SRV-033"
        assert (await client.ask(Atomic((ABSENT,), (vtp.Get(b"k"),)))).succeeded
        assert (await client.ask(Read((b"k",)))).items[0].value is None


async def test_only_add_is_queued_and_the_transaction_goes_on(tmp_path) -> None:
    async with serve_in_memory(tmp_path, OPEN) as server:
        client = await server.handshake()
        refused = [Read((b"k",)), vtp.ReadPrefix(b"k"), Atomic((), (WRITE,)), vtp.Info()]
        _, queued, *refusals, results, count = await client.ask_all(
            [vtp.Multi(), Add(b"n", 5), *refused, vtp.Exec(), vtp.DbSize()]
        )
        assert queued == vtp.Queued()
        assert set(refusals) == {vtp.error_reply(vtp.ErrorCode.UNSUPPORTED_COMMAND)}
        assert results == vtp.ExecResults((vtp.Sum(5, None),))
        assert count == vtp.CountReply(1)


async def with_user(server):
    """Return the administrator, and a user who reads `r*`, writes `w*` and does both on `b*`."""
    admin = await server.login()
    grants = [("read", "r*"), ("write", "w*"), ("read", "b*"), ("write", "b*")]
    replies = await admin.ask_all(
        [
            vtp.CreateUser("ann", PASSWORD),
            vtp.CreateRole("app"),
            *(vtp.GrantPermission(*grant, "app") for grant in grants),
            vtp.GrantRole("app", "ann"),
        ]
    )
    assert set(replies) == {Ok()}
    return admin, await server.login("ann", PASSWORD)


async def test_guards_commands_and_the_once_key_need_their_rights(tmp_path) -> None:
    write = Set(b"w", b"v")
    async with serve_in_memory(tmp_path) as server:
        admin, ann = await with_user(server)
        for request in (
            Read((b"r", b"w")),
            Add(b"r", 1),
            Atomic((RevisionGuard(b"w", 0),), (write,)),
            Atomic((ValueGuard(b"w", b"v"),), ()),
            Atomic((), (write, vtp.Get(b"w"))),
            Atomic((), (write, vtp.ExpireMs(b"r", 1, is_absolute=True))),
            Atomic((), (write,), Once(b"r", 1)),
            Atomic((), (write,), Once(b"w2", 1)),
        ):
            assert await ann.ask(request) == DENIED, request
        assert await admin.ask(vtp.DbSize()) == vtp.CountReply(0)
        allowed = Atomic((RevisionGuard(b"r", 0),), (write,), Once(b"b", 60_000))
        assert (await ann.ask(allowed)).succeeded
        assert (await admin.ask(allowed)).code == "ENG-018", "the record is that of another user"
        assert (await (await server.handshake()).ask(Atomic((), ()))).code == "SRV-007"


async def test_rights_are_checked_again_when_the_request_is_applied(tmp_path) -> None:
    async with serve_in_memory(tmp_path) as server:
        admin, ann = await with_user(server)
        services = server.server.services
        request = Atomic((RevisionGuard(b"r", 0),), (Set(b"w", b"v"),))
        # Both are admitted while the log is busy, so before either is applied.
        is_free = threading.Event()
        busy = services.write_path.between_batches(lambda: is_free.wait(60))
        revoke = vtp.RevokePermission("read", "r*", "app")
        for count, (client, command) in enumerate([(admin, revoke), (ann, request)], 1):
            client.send(command)
            while services.write_path._gatherer.command_count < count:
                await asyncio.sleep(0)
        is_free.set()
        await busy
        assert await admin.receive() == Ok()
        assert await ann.receive() == DENIED
        assert services.keyspace.key_count(0) == 0


async def test_audit_and_metrics_show_conflicts_and_repeats_but_no_data(tmp_path) -> None:
    key, value = b"secret-key", b"secret-value"
    parts = (Set(key, value), vtp.ExpireMs(key, 60_000), Set(key, value))
    first = Atomic((RevisionGuard(key, 0),), parts, ONCE)
    conflict = Atomic((ValueGuard(key, value + b"!"),), (Set(key, value),))
    requests = [first, first, conflict, conflict, Read((key,)), Add(key, 1), Add(b"n", 1)]
    async with serve_in_memory(tmp_path, replace(OPEN, audit_commands=True)) as server:
        client = await server.handshake()
        await client.ask_all(requests)
        metrics = dict((await client.ask(vtp.Metrics())).pairs)
    assert metrics[b"vaylix.server.atomic.conflict.count"] == b"2"
    assert metrics[b"vaylix.server.atomic.repeat.count"] == b"1"
    text = (tmp_path / "data" / "audit.log").read_text()
    assert "secret" not in text
    events = [json.loads(line) for line in text.splitlines()][: len(requests)]
    assert [(event["opcode"], event["error_code"], event["details"]) for event in events] == [
        ("ATOMIC", None, {"result": "succeeded", "commands": "SET,EXPIRE"}),
        ("ATOMIC", None, {"result": "succeeded", "repeat": "true", "commands": "SET,EXPIRE"}),
        *[("ATOMIC", None, {"result": "conflict", "commands": "SET"})] * 2,
        ("READ", None, {}),
        ("ADD", "ENG-015", {}),
        ("ADD", None, {}),
    ]


async def test_requests_of_one_connection_share_a_batch_as_far_as_their_weight_allows(
    tmp_path,
) -> None:
    async with serve_in_memory(tmp_path, OPEN) as server:
        client = await server.handshake()
        await client.ask_all([Atomic((ABSENT,), (WRITE,))] * 20)
        assert server.server.services.metrics.write_batch_commands_max > 1
        guards = (log.RevisionGuard(b"k", 0),) * (SESSION_WEIGHT_MAX // VALUE_WEIGHT)
        assert command_weight(log.Atomic(guards, (), None)) >= SESSION_WEIGHT_MAX
        assert command_weight(log.Atomic((), (log.Get(b"k"),) * 2, None)) > 2 * VALUE_WEIGHT


NUMBERS = st.integers(0, 2**53)
VALUES = st.binary(max_size=9)
ITEMS = st.lists(
    st.builds(storage.Item, st.text().map(str.encode), st.none() | VALUES, NUMBERS, NUMBERS)
).map(tuple)
SUMS = st.builds(storage.Sum, NUMBERS, st.none() | NUMBERS)
PARTS = st.lists(
    st.one_of(
        *(st.sampled_from(storage.Answer), VALUES, st.booleans(), NUMBERS, SUMS),
        st.lists(st.none() | VALUES).map(tuple),
    ),
    max_size=5,
).map(tuple)
TAGS = st.none() | st.just(storage.Tag(1, 1))


@pytest.mark.medium
@given(
    st.one_of(
        SUMS,
        st.builds(storage.Items, NUMBERS, ITEMS),
        st.builds(storage.ItemPage, NUMBERS, ITEMS, st.booleans(), TAGS),
        st.builds(
            storage.AtomicResult, NUMBERS, st.booleans(), NUMBERS, PARTS, ITEMS, st.booleans()
        ),
    )
)
def test_the_size_that_the_storage_computes_is_that_of_the_encoded_reply(result) -> None:
    reply = reply_of(log.Atomic((), (log.Incr(b"n"),) * 5, None), result)
    assert storage.reply_bytes(result) == len(encode_response(bytes(16), reply)) - 17
