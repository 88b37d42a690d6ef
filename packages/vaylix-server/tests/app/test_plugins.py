"""Built-in and external plugins use the same hooks; a broken plugin affects no other."""

from __future__ import annotations

from collections.abc import Callable
from importlib.metadata import EntryPoint
from types import ModuleType, SimpleNamespace
from typing import cast

import pytest

from vaylix_server.app.plugins import PluginInfo, load_plugins
from vaylix_server.errors import PluginError, SettingsError
from vaylix_server.hookspecs import hookimpl
from vaylix_server.interfaces import AckMode, Progress, Transport


def committed(progress: Progress) -> int:
    return progress.commit


class External:
    @hookimpl
    def vaylix_ack_modes(self) -> list[AckMode]:
        return [AckMode(name="committed", acknowledged=committed)]


class Rival:
    @hookimpl
    def vaylix_ack_modes(self) -> list[AckMode]:
        return [AckMode(name="local", acknowledged=committed)]


class Earlier:
    @hookimpl
    def vaylix_ack_modes(self) -> list[AckMode]:
        return [AckMode(name="all", acknowledged=committed)]


class Misspelt:
    @hookimpl
    def vaylix_ack_mods(self) -> list[AckMode]:
        return []


class HalfRight(Rival):
    @hookimpl
    def vaylix_transports(self, no_such_argument: str) -> list[Transport]:
        raise AssertionError(no_such_argument)


class Asynchronous:
    @hookimpl
    async def vaylix_ack_modes(self) -> list[AckMode]:
        return []


def entry(name: str, load: Callable[[], object]) -> EntryPoint:
    found = SimpleNamespace(name=name, load=load, dist=SimpleNamespace(name=f"vaylix-{name}"))
    return cast("EntryPoint", found)


def broken() -> object:
    raise ImportError("no module named nothing")


def test_the_built_in_features_are_plugins() -> None:
    plugins = load_plugins(installed=list)
    assert list(plugins.transports) == ["memory", "tcp"]
    assert list(plugins.storage_backends) == ["memory", "wal"]
    assert list(plugins.key_sources) == ["env", "file"]
    assert list(plugins.ack_modes) == ["all", "local", "majority", "replica"]
    assert all(info.problem is None for info in plugins.found)


def test_an_external_plugin_adds_to_them() -> None:
    plugins = load_plugins(extra=[External()], installed=list)
    assert plugins.ack_mode("committed").acknowledged is committed


def test_an_installed_plugin_is_found_by_its_entry_point() -> None:
    plugins = load_plugins(installed=lambda: [entry("zones", External)])
    assert plugins.found[-1] == PluginInfo("zones", "vaylix-zones")
    assert "committed" in plugins.ack_modes


class Raising:
    @hookimpl
    def vaylix_ack_modes(self) -> list[AckMode]:
        raise RuntimeError("out of order")


class Empty:
    @hookimpl
    def vaylix_ack_modes(self) -> list[AckMode]:
        return []


class Numbers:
    @hookimpl
    def vaylix_ack_modes(self) -> list[int]:
        return [5]


@pytest.mark.parametrize(
    ("load", "problem"),
    [
        (broken, "no module named nothing"),
        (Misspelt, "vaylix_ack_mods"),
        # Its other hook would clash with the ack mode of the server.
        (HalfRight, "no_such_argument"),
        (Asynchronous, "must not be a coroutine function"),
        (Raising, "vaylix_ack_modes failed: RuntimeError: out of order"),
        (Numbers, "5 is not of type AckMode"),
        (object, "it adds nothing"),
        (Empty, "it adds nothing"),
    ],
)
def test_a_broken_plugin_is_skipped_and_named(load: Callable[[], object], problem: str) -> None:
    def instance() -> object:
        return load()

    plugins = load_plugins(installed=lambda: [entry("bad", instance), entry("good", External)])
    assert "local" in plugins.ack_modes
    info = next(info for info in plugins.found if info.name == "bad")
    assert info.problem is not None
    assert problem in info.problem
    assert info.distribution == "vaylix-bad"


@pytest.mark.parametrize(
    ("choice", "value"),
    [
        ("transport", "own"),
        ("storage_backend", "own"),
        ("ack_mode", "own"),
        ("key_source", "own"),
        ("data_engine", "own"),
        ("wire_protocol", "own"),
        ("backup_store", "s3://bucket"),
        ("audit_sink", "own://"),
        ("verifier", "own://"),
        ("verifier", "jwt+file:///keys"),
    ],
)
def test_the_choice_of_a_broken_plugin_gives_its_import_error(choice: str, value: str) -> None:
    plugins = load_plugins(installed=lambda: [entry("bad", broken)])
    with pytest.raises(SettingsError, match="ImportError: no module named nothing"):
        getattr(plugins, choice)(value)


def test_strict_makes_a_broken_plugin_fatal() -> None:
    with pytest.raises(PluginError, match=r"plugin bad of vaylix-bad cannot be loaded.*nothing"):
        load_plugins(strict=True, installed=lambda: [entry("bad", broken)])


@pytest.mark.parametrize(
    ("name", "answered"), [("local", 9), ("majority", 7), ("replica", 7), ("all", 5)]
)
def test_the_ack_modes_are_those_of_the_replication(name: str, answered: int) -> None:
    progress = Progress(own_id="a", match={"a": 9, "b": 7, "c": 5}, commit=7)
    assert load_plugins(installed=list).ack_mode(name).acknowledged(progress) == answered


def test_a_disabled_plugin_is_not_even_loaded() -> None:
    plugins = load_plugins(disabled=["bad"], strict=True, installed=lambda: [entry("bad", broken)])
    assert plugins.found[-1] == PluginInfo("bad", "vaylix-bad", "disabled by --disable-plugins")


def test_two_records_of_one_name_stop_the_start() -> None:
    with pytest.raises(PluginError, match="two plugins register AckMode 'local'"):
        load_plugins(extra=[Rival()], installed=list)


def test_a_plugin_keeps_a_name_that_the_server_took_later() -> None:
    plugins = load_plugins(extra=[Earlier()], installed=list)
    assert plugins.ack_mode("all").acknowledged is committed
    with pytest.raises(PluginError, match="two plugins register AckMode 'all'"):
        load_plugins(extra=[Earlier()], installed=lambda: [entry("another", Earlier)])


def test_an_unknown_name_is_refused_with_the_choices() -> None:
    plugins = load_plugins(installed=list)
    with pytest.raises(SettingsError, match="'quic' for --transport: expected one of memory, tcp"):
        plugins.transport("quic")


def test_a_module_can_be_a_plugin() -> None:
    module = ModuleType("external")
    vars(module)["vaylix_ack_modes"] = hookimpl(
        lambda: [AckMode(name="committed", acknowledged=committed)]
    )
    assert "committed" in load_plugins(extra=[module], installed=list).ack_modes
