"""Plugin panels: installed from a wheel, and failing ones."""

from __future__ import annotations

import os
import subprocess
import sys
from importlib.metadata import EntryPoint, distributions
from pathlib import Path

import pytest

import vaylix_protocol as vtp
from support.environment import USER_VARIABLES
from vaylix_tui import Panel, TableScreen
from vaylix_tui.app import Console
from vaylix_tui.panels import Panels, load_panels
from vaylix_tui.settings import ConsoleSettings
from vaylix_tui.testing import ConsoleDriver, ToyCluster, entries

SAMPLE = Path(__file__).parents[3] / "examples" / "plugins" / "vaylix-busy"


def settings_for(toys):
    addresses = tuple(toys.addresses.values())
    return ConsoleSettings(name="prod-eu", addresses=addresses, user="ada", password="ada")


@pytest.fixture
def distribution(tmp_path):
    """Return a folder with the sample, built as a wheel and installed."""
    wheels, distribution = tmp_path / "wheels", tmp_path / "distribution"
    install = ["pip", "install", "--no-deps", f"--target={distribution}", f"--find-links={wheels}"]
    for command in (
        ["build", "--wheel", f"--out-dir={wheels}", str(SAMPLE)],
        [*install, "--no-index", "vaylix-busy"],
    ):
        subprocess.run(["uv", *command], env=USER_VARIABLES, check=True, capture_output=True)
    return distribution


@pytest.mark.medium
def test_the_command_finds_a_panel_among_all_that_is_installed(distribution):
    found = subprocess.run(
        [sys.executable, "-c", "from vaylix_tui.panels import *; print(load_panels())"],
        env=os.environ | {"PYTHONPATH": str(distribution)},
        capture_output=True,
        text=True,
        check=True,
    )
    assert "name='busy'" in found.stdout


@pytest.mark.medium
async def test_the_sample_lists_connections_and_closes_one_after_confirmation(
    distribution, monkeypatch
):
    monkeypatch.syspath_prepend(distribution)
    (installed,) = distributions(path=[str(distribution)])
    panels = load_panels(lambda: installed.entry_points)
    assert panels.problems == ()
    async with ToyCluster() as toys:
        replies = toys.nodes["node-1"].replies
        replies[vtp.ShowClients] = entries({"12": "user=tim address=10.0.0.9:40112 age=3.0"})
        replies[vtp.CloseClient] = vtp.Bool(value=True)
        console = Console(settings_for(toys), panels)
        async with console.run_test(size=(100, 24)) as pilot:
            driver = ConsoleDriver(console, pilot)
            await driver.see("All 3 nodes are healthy")
            await driver.press("7")
            await driver.see("12      user=tim address=10.0.0.9:40112")
            await driver.press("d")
            await driver.see("type 12 to confirm")
            await driver.write("12")
            await driver.press("enter")
            await driver.see("1 connections")
            assert vtp.CloseClient(12) in toys.nodes["node-1"].received


class Broken(TableScreen):
    title_text = "Broken"
    columns = ()

    def __init__(self, _):
        super().__init__()

    async def load(self):
        raise RuntimeError("no idea")


async def test_a_panel_that_fails_is_named_and_ends_nothing(tmp_path, monkeypatch):
    (tmp_path / "no_panel.py").write_text("raise SystemExit('no licence')", encoding="utf-8")
    monkeypatch.syspath_prepend(tmp_path)
    bad = EntryPoint("bad", "no_panel", "vaylix.tui")
    panels = load_panels(lambda: [bad])
    assert panels.panels == ()
    (problem,) = panels.problems
    assert problem == "panel bad of unknown is disabled: SystemExit: no licence"
    both = Panels(panels=(Panel(name="broken", screen=Broken),), problems=panels.problems)
    async with ToyCluster() as toys:
        console = Console(settings_for(toys), both)
        async with console.run_test(size=(100, 24)) as pilot:
            driver = ConsoleDriver(console, pilot)
            await driver.see("panel bad of unknown is disabled")
            await driver.see("All 3 nodes are healthy")
            await driver.press("7")
            await driver.see("unexpected error: RuntimeError('no idea')")
            await driver.press("1")
            await driver.see("All 3 nodes are healthy")


class WithOwnState(Broken):
    _loaded_at, _denials = "never", 3

    async def load(self):
        self.caption(f"loaded {self._loaded_at}, {self._denials} denials")


async def test_a_load_leaves_the_attributes_of_a_panel_alone():
    panels = Panels(panels=(Panel(name="own", screen=WithOwnState),))
    async with ToyCluster() as toys:
        console = Console(settings_for(toys), panels)
        async with console.run_test() as pilot:
            driver = ConsoleDriver(console, pilot)
            await driver.see("All 3 nodes are healthy")
            await driver.press("7")
            await driver.see("loaded never, 3 denials")
