"""What a cluster does and says while voters are gone."""

from __future__ import annotations

import asyncio

import pytest

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster, forwarded_results, lose_messages, until
from vaylix_client import connect
from vaylix_protocol import Get, Ok, Set, Value
from vaylix_replication.messages import Append
from vaylix_server import hookimpl
from vaylix_server.interfaces import AckMode

DUMP = '{"version":2,"created_at_ms":1,"source_engine_version":3,"source_sequence":1,"entries":[]}'
WRITES = [Set(b"k", b"2"), Set(b"k", b"2"), vtp.Incr(b"k"), vtp.Del((b"k",)), vtp.Restore(DUMP)]


class Copies:
    @hookimpl
    def vaylix_ack_modes(self) -> list[AckMode]:
        return [
            AckMode(
                name=f"copies-{count}",
                acknowledged=lambda progress, count=count: sorted(progress.match.values())[-count:][
                    0
                ],
            )
            for count in (2, 3)
        ]


async def wait_until_refusing(leader, voter) -> None:
    await leader.wait_for(status="degraded", ready="true")
    reason = (await leader.health())["reason"]
    assert reason.startswith("ack_unavailable: ")
    assert f"waits for {voter.name}" in reason


@pytest.mark.medium
@pytest.mark.parametrize("mode", ["all", "copies-3"])
async def test_writes_that_cannot_be_acknowledged_are_refused_before_they_are_logged(
    tmp_path, mode
) -> None:
    settings = {"write_ack_mode": mode, "disable_auth": False}
    async with LocalCluster(tmp_path, plugins=[Copies()], **settings) as cluster:
        leader, _, down = await cluster.roles()
        queued = await leader.connect()
        await queued.ask_all([vtp.Multi(), Set(b"k", b"2")])
        assert await leader.ask(Set(b"k", b"1")) == Ok()
        await down.stop()
        await wait_until_refusing(leader, down)

        replies = [await leader.ask(write) for write in WRITES] + [await queued.ask(vtp.Exec())]
        replies += await leader.client.ask_all(WRITES)
        for reply in replies:
            assert reply.code == "SRV-036"
            assert reply.message.startswith("nothing was written")
        assert await leader.ask(Get(b"k")) == Value(b"1")
        for command in (
            vtp.CreateRole("r"),
            vtp.MaintenanceOn(),
            vtp.MaintenanceOff(),
            vtp.ClusterMaintenanceOn(""),
            vtp.ClusterMaintenanceOff(),
        ):
            assert await leader.ask(command) == Ok()

        assert await leader.ask(vtp.ClusterRemove(down.name)) == Ok()
        assert await leader.ask(Set(b"k", b"3")) == Ok()
        assert (await leader.health())["status"] == "ready"


@pytest.mark.medium
async def test_a_follower_cannot_log_the_close_of_an_origin_while_writes_are_refused(tmp_path):
    """The entry would wait for the missing voter, and the leader's reads would wait behind it."""
    async with LocalCluster(tmp_path, write_ack_mode="all", follower_mode="serve") as cluster:
        leader, follower, down = await cluster.roles()
        lost = await follower.connect(
            vtp.ConnectionSettings(capabilities=vtp.Capabilities.RECOVERY)
        )
        question = vtp.RecoverAfter(lost.hello.server_id, bytes(16), 0)
        await down.stop()
        await wait_until_refusing(leader, down)
        assert (await leader.ask(question)).code == "SRV-036"
        reply = await follower.ask(question)
        assert reply.code == "SRV-035"
        assert "lacks a voter" in reply.message

        await down.start()
        await leader.wait_for(status="ready")
        assert await follower.ask(question) == vtp.Entries(())


@pytest.mark.medium
async def test_a_client_of_a_follower_gets_its_result_when_the_voter_is_back(tmp_path, monkeypatch):
    settings = {"write_ack_mode": "all", "replication_ack_timeout_ms": 1500}
    async with LocalCluster(tmp_path, follower_mode="serve", **settings) as cluster:
        leader, follower, stuck = await cluster.roles()
        async with await connect(f"vaylix://127.0.0.1:{follower.settings.port}") as client:
            assert await client.incr("k") == 1
            lose_messages(monkeypatch, stuck, lambda message: isinstance(message, Append))
            answers = forwarded_results(monkeypatch, follower, are_lost=False)
            write = asyncio.create_task(client.incr("k"))
            await wait_until_refusing(leader, stuck)

            async def has_asked_often() -> bool:
                return write.done() or len(answers) > 6

            await until(has_asked_often)
            monkeypatch.undo()
            assert await write == 2


@pytest.mark.medium
async def test_a_voter_that_answers_and_stores_nothing_is_missing_until_it_has_caught_up(
    tmp_path, monkeypatch
) -> None:
    async with LocalCluster(
        tmp_path, write_ack_mode="all", replication_ack_timeout_ms=2000
    ) as cluster:
        leader, _, stuck = await cluster.roles()
        lose_messages(monkeypatch, stuck, lambda message: isinstance(message, Append))
        assert (await leader.ask(Set(b"k", b"1"))).code == "SRV-035"
        assert await leader.ask(Get(b"k")) == Value(b"1"), "the answer is kept back, not the write"
        await wait_until_refusing(leader, stuck)
        assert (await leader.ask(Set(b"k", b"2"))).code == "SRV-036"
        monkeypatch.undo()
        await leader.wait_for(status="ready")
        assert await leader.ask(Set(b"k", b"3")) == Ok()


async def scrape(node) -> str:
    host, port = node.server.http.address.split(":")
    reader, writer = await asyncio.open_connection(host, port)
    writer.write(b"GET /metrics HTTP/1.1\r\n\r\n")
    text = (await reader.read()).decode()
    writer.close()
    return text


@pytest.mark.medium
async def test_the_leader_names_a_missing_voter_that_its_ack_mode_can_spare(tmp_path) -> None:
    settings = {"write_ack_mode": "copies-2", "http_bind": "127.0.0.1:0"}
    async with LocalCluster(tmp_path, plugins=[Copies()], **settings) as cluster:
        leader, other, down = await cluster.roles()
        metric = 'vaylix_replication_voter_missing{{follower="{0.name}"}} {1}'.format
        await down.stop()
        await leader.wait_for_line(f"the voter {down.name} does not answer")
        text = await scrape(leader)
        assert metric(down, 1) in text
        assert metric(other, 0) in text
        assert (await leader.health())["status"] == "ready"
        assert await leader.ask(Set(b"k", b"1")) == Ok()
        await down.start()

        async def is_back() -> bool:
            return metric(down, 0) in await scrape(leader)

        await until(is_back)
        assert f"the voter {down.name} is back" in leader.output.getvalue()


async def test_a_leader_logs_that_it_has_lost_its_majority(tmp_path) -> None:
    async with LocalCluster(tmp_path, count=2) as cluster:
        leader, other = await cluster.roles()
        await other.wait_for_line(f"{leader.name} leads in term")
        await other.stop()
        await leader.wait_for_line(f"stepped down: no answer from {other.name}")
