"""The scenarios of the usual CI, and tests of the simulation itself."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import click
import pytest

import vaylix_protocol as vtp
from simulation.actions import ACTIONS
from simulation.plans import Plan, draw_plan
from simulation.planted_faults import FAULTS
from simulation.reached import State
from simulation.runner import Runner, kept_plans
from vaylix_server.cli.command import root_command

ROOT = Path(__file__).resolve().parents[2]
SCENARIOS = kept_plans() | {f"seed {seed}": (seed, draw_plan(seed)) for seed in range(4)}
# Sections of the guide that describe a setup, with the word of a plan that chooses it.
SETUPS = {
    "cluster#start-a-cluster": "nodes=3",
    "cluster#any-node-serves-any-request": "follower-mode=serve",
    "cluster#behind-a-load-balancer": "balancer=on",
    "cluster#in-one-data-centre": "replication-heartbeat-interval-ms=50",
    "cluster#across-regions": "latency-ms=25",
}
# These change no directory of this release, or need a data engine.
TOOLS_WITHOUT_ACTION = {"config", "engine", "plugins", "storage migrate"}
# The administrative commands that change the state of one node only, or none.
NO_CLUSTER_STATE = re.compile(
    r"Show.*|Info|Metrics.*|Backup.*|RestoreCheck.*|Save|Snapshot|Maintenance.*|.*Replication"
    r"|PromoteFollower|UnlockUser|CloseClient|ReloadSettings"
)

# The first test waits for the workers, which play all scenarios side by side.
pytestmark = pytest.mark.timeout(900)


@pytest.fixture(scope="module")
def runner():
    with Runner() as runner:
        yield runner


@pytest.fixture(scope="module")
def outcomes(runner):
    return {name: runner.threads.submit(runner.play, *each) for name, each in SCENARIOS.items()}


@pytest.fixture(scope="module")
def used(outcomes):
    return {name for each in outcomes.values() for name in each.result().used}


@pytest.mark.parametrize("name", SCENARIOS)
def test_a_scenario_keeps_every_promise(runner, outcomes, name):
    outcome = outcomes[name].result()
    if outcome.rule is not None:
        pytest.fail(str(runner.shrink(outcome)), pytrace=False)


def test_every_action_runs_in_the_usual_ci(used):
    assert set(ACTIONS) - used == set(), "add these to a tour in kept_plans.toml"


def test_an_evicted_session_fails_a_scenario(runner):
    plan = ["nodes=1", "memory-quotas=pages/*=8000:evict", "application=pages"]
    # A session is written by chance. The scenario ends at the first check after its eviction.
    plan += ["restart", "check"] * 30
    assert runner.play(1, plan).rule == "no key outside a cache is evicted"


def test_every_named_state_is_reached_in_the_usual_ci(outcomes):
    reached = {state for each in outcomes.values() for state in each.result().reached}
    assert set(State) - reached == set(), "mend the action, or give its plan another seed"


@pytest.mark.parametrize("name", FAULTS)
def test_a_planted_fault_fits_the_product_and_has_a_kept_plan(name):
    assert FAULTS[name].function.endswith(FAULTS[name].faulty_code().co_name)
    assert FAULTS[name].plan in SCENARIOS


def administrative_commands():
    return {
        kind.__name__
        for kind in vtp.COMMAND_TYPES.values()
        if kind.spec.syntax is not None and kind.spec.permission not in {None, "read", "write"}
    }


def test_every_administrative_command_has_an_action(used):
    commands = administrative_commands()
    assert len(commands) > 30
    assert commands - used == set()


def test_every_change_of_the_cluster_is_followed_by_a_failover(used):
    changes = {name for name in administrative_commands() if not NO_CLUSTER_STATE.fullmatch(name)}
    assert len(changes) > 15
    assert {name for name in changes if f"failover after {name}" not in used} == set()


def test_every_offline_tool_has_an_action(used):
    tools = {
        f"{name} {command}"
        for name, group in root_command().commands.items()
        if isinstance(group, click.Group) and name not in TOOLS_WITHOUT_ACTION
        for command in group.commands
    }
    assert len(tools) > 10
    assert tools - TOOLS_WITHOUT_ACTION - used == set()


def test_every_recipe_has_an_action_or_a_setup():
    sections = set()
    for page in ("cluster", "backup"):
        text = (ROOT / f"docs/guide/{page}.md").read_text(encoding="utf-8")
        titles = re.findall(r"^## (.*)", text, re.MULTILINE)
        sections |= {f"{page}#{title.lower().replace(' ', '-')}" for title in titles}
    assert sections == {recipe for each in ACTIONS.values() for recipe in each.recipes} | {*SETUPS}
    assert set(SETUPS.values()) <= {word for _, plan in SCENARIOS.values() for word in plan}


def test_a_seed_repeats_exactly_in_another_process(outcomes):
    with Runner(jobs=1) as other:
        again = other.play(*SCENARIOS["tour of disks"])
    assert again.fingerprint == outcomes["tour of disks"].result().fingerprint
    assert again.fingerprint != outcomes["seed 1"].result().fingerprint


def simulate(*arguments):
    command = [sys.executable, "-m", "simulation", *arguments]
    variables = os.environ | {"PYTHONPATH": "tests:scripts"}
    return subprocess.run(
        command, cwd=ROOT, env=variables, capture_output=True, text=True, check=False
    )


def test_a_failure_is_shrunk_and_its_command_replays_it():
    fault = "auth-failure-limit=1000 guess_password:a"
    failed = simulate("--seed", "1", "--plan", f"nodes=1 save:a {fault} restart:a")
    assert failed.returncode == 1
    assert "It does not hold that guessing is limited" in failed.stdout
    assert re.findall(r"plan: +(.*)", failed.stdout)[-1] == fault
    command = re.findall(r"replay: .* -- (.*)", failed.stdout)[-1]
    replayed = simulate(*shlex.split(command.removesuffix(" --verbose")), "--keep-going")
    assert replayed.stdout.splitlines()[:3] == failed.stdout.splitlines()[-4:-1]


def test_a_mistyped_plan_is_refused_with_the_choices():
    refused = simulate("--seed", "1", "--plan", "kil:leader")
    assert refused.returncode == 2
    assert re.search(r"`kil` in the plan is none of: .* kill,", refused.stderr)


@pytest.mark.parametrize("word", ["folower-mode=serve", "follower-mode=x", "nodes=9", "kill:z"])
def test_no_word_of_a_plan_is_ignored(word):
    with pytest.raises(ValueError, match=r"folower|follower-mode|none of"):
        Plan([word])
