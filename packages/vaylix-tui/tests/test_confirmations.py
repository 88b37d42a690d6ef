"""The cluster changes while a confirmation is open."""

from __future__ import annotations

from contextlib import asynccontextmanager

import pytest

import vaylix_protocol as vtp
from vaylix_tui.settings import ConsoleSettings
from vaylix_tui.testing import ToyCluster, entries, open_console

pytestmark = pytest.mark.long

SAID = {"extensions": "cluster_maintenance_on,cluster_maintenance_off"}


@asynccontextmanager
async def console_on(toys):
    addresses = tuple(toys.addresses.values())
    settings = ConsoleSettings(name="prod", addresses=addresses, user="ada", password="ada")
    async with open_console(settings, size=(120, 32)) as driver:
        await driver.see("All 3 nodes are healthy")
        yield driver


async def elect_node_2(toys, driver) -> None:
    for name in toys.nodes:
        toys.say(name, leader="node-2", term=8, said=SAID)
    await driver.see("leader node-2")


def receivers(toys, kind) -> list[str]:
    return [name for name, toy in toys.nodes.items() if kind in map(type, toy.received)]


def typed(line: str) -> tuple[str, ...]:
    return "colon", *line, "enter"


async def test_the_screen_behind_the_question_of_a_form_shows_that_a_node_has_died():
    async with ToyCluster() as toys, console_on(toys) as driver:
        await driver.press("down", "d", "enter")
        await driver.see("2 of the 2 remaining voters form a quorum")
        await toys.nodes["node-3"].stop()
        await driver.see("node-3 does not answer")


async def test_the_question_names_the_present_role_of_a_node():
    async with ToyCluster() as toys, console_on(toys) as driver:
        await driver.press("down", "M")
        await driver.see("node-2 is a follower")
        await elect_node_2(toys, driver)
        await driver.see("node-2 LEADS prod: ALL WRITES WOULD STOP")


# The keys up to the question, its word, and the command.
ACTIONS = {
    "join": (("a", *"node-4", "enter", *"127.0.0.1:1", "enter"), "node-4", vtp.ClusterJoin),
    "remove": (("down", "down", "d", "enter"), "node-3", vtp.ClusterRemove),
    "maintenance": (("m",), "prod", vtp.ClusterMaintenanceOn),
    "command": (typed("del k"), "k", vtp.Del),
    "prefix": (typed("del --prefix k"), "k", vtp.Del),
    "transaction": ((*typed("multi"), *typed("del k"), *typed("exec")), "prod", vtp.Del),
}


@pytest.mark.parametrize("action", ACTIONS)
async def test_a_confirmed_change_goes_to_the_present_leader(action):
    keys, word, kind = ACTIONS[action]
    async with ToyCluster() as toys:
        for name, toy in toys.nodes.items():
            toys.say(name, said=SAID)
            toy.store.apply(vtp.Set(b"k", b"v"))
            if kind is not vtp.Del:
                toy.replies[kind] = vtp.Ok()
        async with console_on(toys) as driver:
            await driver.press(*keys)
            await driver.see(f"type {word} to confirm")
            await elect_node_2(toys, driver)
            if action in {"command", "transaction"}:
                await driver.see("at node-2")
            await driver.press(*word, "enter")
            await driver.console.workers.wait_for_complete()
            assert receivers(toys, kind) == ["node-2"]


@pytest.mark.parametrize("is_shared", [True, False], ids=["shared", "own"])
async def test_a_restore_goes_to_the_present_leader_only_if_that_has_the_file(is_shared):
    async with ToyCluster() as toys, console_on(toys) as driver:
        for name, toy in toys.nodes.items():
            listed = {"b.json": "created_at_ms=5 entries=7"}
            toy.replies |= {
                vtp.ShowBackups: entries(listed if is_shared or name == "node-1" else {}),
                vtp.RestoreCheckFrom: vtp.CountReply(7),
                vtp.RestoreFrom: vtp.CountReply(7),
                vtp.PromoteFollower: vtp.Ok(),
            }
        await driver.press("3")
        await driver.see("b.json")
        await driver.press("enter")
        await driver.see("Restore b.json at node-1")
        for name in toys.nodes:
            toys.say(name, leader="node-2", term=8)
        await driver.see("Restore b.json at node-2" if is_shared else "node-1 becomes the leader")
        await driver.press(*"prod", "enter")
        if not is_shared:
            await driver.see("Make node-1 the leader of prod …")
            for name in toys.nodes:
                toys.say(name, term=9)
        await driver.see("7 keys restored from b.json")
        assert receivers(toys, vtp.RestoreFrom) == ["node-2" if is_shared else "node-1"]
