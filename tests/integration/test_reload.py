"""A reload reads the file again: all or nothing, and on all nodes by the shell and the console."""

import asyncio
import json
import os
import signal
import threading
from dataclasses import replace

import pytest
from click.testing import CliRunner

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster, until
from support.processes import logged
from support.reloads import Configured
from vaylix_client.blocking import connect
from vaylix_client.errors import ServerError
from vaylix_client.shell import main
from vaylix_server import SettingsError
from vaylix_server.access.passwords import verify_password
from vaylix_server.testing import ServerProcess, serve_in_memory
from vaylix_tui.settings import ConsoleSettings
from vaylix_tui.testing import open_console

pytestmark = pytest.mark.medium

SECRET, NEW = "Meadow-House-42", "Second-Secret-22"
LONG_NAME = "x" * 300
QUOTA = 'memory-quotas = "a/*=1MiB"\n'


def client_of(server, **options):
    return connect("vaylix://{}:{}".format(*server.address), **options)


def test_a_file_with_any_error_changes_nothing_and_health_says_so(tmp_path):
    (config := tmp_path / "vaylix.toml").touch()
    wrong_lines = (
        "audit-key = 'x'",
        "audit-keys = 'a/'",
        "max-key-bytes = 'many'",
        "request-burst = 5",
        "storage-backend = 'none'",
        "tls-min-version = '1.3'",
        "bind = '192.0.2.1'",
        "not TOML",
        f"replication-password-file = '{LONG_NAME}'",
    )
    with (
        ServerProcess(tmp_path / "data", f"--config={config}") as server,
        client_of(server) as client,
    ):
        for line in wrong_lines:
            config.write_text(QUOTA + line)
            with pytest.raises(ServerError, match="no setting has changed"):
                client.reload_settings()
        config.unlink()
        with pytest.raises(ServerError, match="cannot read the configuration file"):
            client.reload_settings()
        assert client.info()["runtime.memory_quotas"] == "none"
        assert client.health()["reason"].startswith("settings_not_loaded")
        # As Windows saves it.
        config.write_text(QUOTA, encoding="utf-8-sig", newline="\r\n")
        server.signal(signal.SIGHUP)
        logged(server, "settings, by SIGHUP: applied: memory-quotas")
        assert "settings_not_loaded" not in str(client.health())


def test_a_reload_names_what_waits_or_is_overruled_and_audits_no_secret(tmp_path):
    (config := tmp_path / "vaylix.toml").touch()
    flags, variables = (
        (f"--config={config}", "--max-connections=500"),
        {"VAYLIX_LOG_FORMAT": "text"},
    )
    with (
        ServerProcess(tmp_path / "data", *flags, environment=variables) as server,
        client_of(server) as client,
    ):
        config.write_text(
            QUOTA + "max-connections = 7\nlog-format = 'json'\nwal-segment-size-bytes = '8MiB'\n"
            f"replication-password = '{SECRET}'"
        )
        assert client.reload_settings() == {
            "applied": "memory-quotas",
            "pending_restart": "replication-password,wal-segment-size-bytes",
            "overruled": "max-connections by --max-connections,log-format by VAYLIX_LOG_FORMAT",
        }
        info = client.info()
        assert info["config.pending_restart"] == "replication-password,wal-segment-size-bytes"
        assert info["runtime.wal_segment_size_bytes"] == str(64 << 20)
        config.write_text(QUOTA)
        assert client.reload_settings() == {"applied": "none"}
        assert "config.pending_restart" not in client.info()
    text = (tmp_path / "data/audit.log").read_text()
    first, _ = (
        each for each in map(json.loads, text.splitlines()) if "reload" in each["event_type"]
    )
    assert {"by": "vaylix", "memory_quotas": "a/*=1MiB"}.items() <= first["details"].items()
    assert SECRET not in text


@pytest.mark.long
def test_a_pipe_is_not_read_again(tmp_path):
    def piped(name, text):
        os.mkfifo(path := tmp_path / name)
        threading.Thread(target=path.write_text, args=(text,), daemon=True).start()
        return f"--{name}={path}"

    with (
        ServerProcess(tmp_path / "a", piped("config", QUOTA)) as server,
        client_of(server) as client,
    ):
        with pytest.raises(ServerError, match="only a restart"):
            client.reload_settings()
        assert client.info()["runtime.memory_quotas"] == "a/*=1048576"
    with (
        ServerProcess(tmp_path / "b", piped("password-file", SECRET)) as server,
        client_of(server, password=SECRET) as client,
    ):
        assert client.reload_settings() == {"applied": "none"}


async def test_other_things_reload_despite_any_error_in_the_settings(tmp_path):
    async with serve_in_memory(tmp_path) as server:
        server.server.on_reload("certificate", lambda: "renewed")
        Configured(server.server).wanted = KeyError("of a plugin")
        assert (await (await server.login()).ask(vtp.ReloadSettings())).code == "SRV-030"
        assert "certificate: renewed" in server.output.getvalue()


async def test_an_embedded_server_says_that_it_has_no_file(tmp_path):
    async with serve_in_memory(tmp_path) as server:
        assert "embedded" in (await (await server.login()).ask(vtp.ReloadSettings())).message


def address_of(node):
    return f"127.0.0.1:{node.settings.port}"


async def shell(node, password=SECRET):
    arguments = ["--url", f"vaylix://vaylix:{password}@{address_of(node)}", "reload", "settings"]
    return await asyncio.to_thread(CliRunner().invoke, main, arguments)


def test_the_shell_reloads_at_the_lowest_rate_limit(tmp_path):
    (config := tmp_path / "vaylix.toml").write_text("requests-per-second = 1")
    with ServerProcess(tmp_path / "data", f"--config={config}") as server:
        url = "vaylix://vaylix:vaylix@{}:{}".format(*server.address)
        # The refused request for the extensions neither hides its cause nor ends the session.
        script = "ping\n" * 4 + "show clients\nread a\n" * 2
        result = CliRunner().invoke(main, ["--url", url, "--quiet"], script)
        assert (result.exit_code, "SRV-012" in result.output) == (0, True), result.output
        assert "[TRN-" not in result.output
        config.write_text("")
        result = CliRunner().invoke(main, ["--url", url, "reload", "settings"])
        assert "applied=requests-per-second" in result.stdout, result.output


async def test_the_shell_reloads_all_members_and_fails_if_one_does(tmp_path):
    async with LocalCluster(tmp_path, disable_auth=False, password=SECRET) as cluster:
        leader, follower, third = nodes = await cluster.roles()
        files = {node: Configured(node.server) for node in nodes}
        assert await follower.ask(vtp.Set(b"team/1", b"x" * 2000)) == vtp.Ok()
        files[leader].write(memory_quotas="team/*=1000")
        files[third].write(max_key_bytes=99)
        result = await shell(follower)
        assert result.exit_code == 0, result.output
        assert f"{leader.name}.applied=memory-quotas" in result.stdout
        assert f"{third.name}.pending_restart=max-key-bytes" in result.stdout
        assert (await follower.ask(vtp.Set(b"team/2", b"x"))).code == "SRV-013"

        async def is_listed():
            shown = await follower.fields(vtp.ShowCluster())
            return shown.get(f"member.{third.name}.pending_restart") == "max-key-bytes"

        await until(is_listed)
        files[leader].write()
        files[follower].wanted = SettingsError("a typing error")
        result = await shell(follower)
        assert result.exit_code != 0
        assert f"not reloaded at {follower.name}: no setting has changed: a typing" in result.stderr
        assert await follower.ask(vtp.Set(b"team/2", b"x")) == vtp.Ok()


async def test_the_new_password_of_one_member_holds_at_all_and_admits_nodes(tmp_path):
    async with LocalCluster(tmp_path, disable_auth=False, password=SECRET) as cluster:
        leader, follower, third = nodes = await cluster.roles()
        files = {node: Configured(node.server) for node in nodes}
        assert await leader.ask(vtp.ClusterMaintenanceOn()) == vtp.Ok()
        assert await files[follower].reload(password=NEW) == {"applied": "password"}

        async def has_ended():
            replies = [await node.ask(vtp.WhoAmI()) for node in nodes]
            return all(isinstance(reply, vtp.ErrorReply) for reply in replies)

        await until(has_ended)
        # The old files of the others do not bring the old password back.
        assert (await shell(third, NEW)).exit_code == 0
        for file in files.values():
            file.write(password="Third-Secret-333")
        result = await shell(leader, NEW)
        assert result.exit_code == 0 or "repeat the command with the new one" in result.stderr
        assert (await shell(leader, "Third-Secret-333")).exit_code == 0
        replica = await cluster.add(
            "r", password="Third-Secret-333", replication_upstream=address_of(follower)
        )
        await replica.wait_for_line("replica")


async def test_a_new_password_ends_a_login_from_before_the_node_had_users(tmp_path):
    settings = {"disable_auth": False, "password": SECRET, "replication_password": "for nodes"}
    async with LocalCluster(tmp_path, 1, **settings) as cluster:
        (leader,) = await cluster.roles()
        new = await cluster.add("new")
        idle = await new.connect()
        assert await leader.ask(vtp.ClusterJoin("new", address_of(new))) == vtp.Ok()
        await cluster.roles()
        assert await Configured(new.server).reload(password=NEW) == {"applied": "password"}
        assert (await idle.ask(vtp.Get(b"k"))).code == "SRV-007"


async def test_a_password_that_a_paused_node_withdraws_does_not_undo_a_change(
    tmp_path, monkeypatch
):
    monkeypatch.setattr("vaylix_server.app.new_password._WAIT_SECONDS", 0)
    async with LocalCluster(tmp_path, disable_auth=False, password=SECRET) as cluster:
        leader, paused, _ = await cluster.roles()
        assert await paused.ask(vtp.PauseReplication()) == vtp.Ok()
        await paused.wait_for(ready="false")
        file = Configured(paused.server)
        await file.reload(password="Never-Logged-1")
        await file.reload()
        await Configured(leader.server).reload(password=NEW)
        await leader.wait_for_line("has the configured password")
        assert await paused.ask(vtp.ResumeReplication()) == vtp.Ok()
        await paused.wait_for_line("keeps the password that was set earlier")
        await leader.connect()


async def withdraw_without_a_majority(cluster, monkeypatch):
    leader, *others = nodes = await cluster.roles()
    file = Configured(leader.server)
    for node in others:
        await node.stop()
    with monkeypatch.context() as patch:
        patch.setattr("vaylix_server.app.new_password._WAIT_SECONDS", 0)
        assert "waits for a leader" in (await file.reload(password="Withdrawn-1"))["warning"]
        await file.reload()
    return nodes


@pytest.mark.long
@pytest.mark.parametrize("restarts", [False, True])
async def test_a_password_that_is_withdrawn_without_a_majority_does_not_stay(
    tmp_path, monkeypatch, restarts
):
    async with LocalCluster(tmp_path, disable_auth=False, password=SECRET) as cluster:
        leader, other, _ = await withdraw_without_a_majority(cluster, monkeypatch)
        if restarts:
            await leader.stop()
            await leader.start(logs_in=False)
        await other.start(logs_in=False)
        services = leader.server.services

        async def is_corrected():
            # The withdrawn one is logged first, unless the leader had lost its term by then.
            return services.diagnostics.is_ready and await is_valid(leader, SECRET)

        await until(is_corrected)
        await leader.connect()


@pytest.mark.long
@pytest.mark.parametrize("withdraws", [False, True])
async def test_a_node_that_stops_after_a_reload_undoes_no_later_change(
    tmp_path, monkeypatch, withdraws
):
    async with LocalCluster(tmp_path, disable_auth=False, password=SECRET) as cluster:
        if withdraws:
            stopped, *others = await withdraw_without_a_majority(cluster, monkeypatch)
        else:
            *others, stopped = await cluster.roles()
            assert await Configured(stopped.server).reload(password=NEW) == {"applied": "password"}
        await stopped.stop()
        for node in others:
            await node.stop()
        for node in others:
            node.settings = replace(node.settings, password="Third-Secret-333")
            await node.start(logs_in=False)
        await until(lambda: is_valid(others[0], "Third-Secret-333"))
        await stopped.start(logs_in=False)
        await stopped.wait_for_line("keeps the password that was set earlier")
        assert await is_valid(stopped, "Third-Secret-333")


async def is_valid(node, password):
    return verify_password(password, node.server.services.authenticator.hash_of("vaylix"))


async def test_the_console_reloads_all_nodes_and_shows_a_pending_restart(tmp_path):
    async with LocalCluster(tmp_path, disable_auth=False, password=SECRET) as cluster:
        await cluster.roles()
        files = [Configured(node.server) for node in cluster.nodes]
        files[0].write(idle_timeout_seconds=999)
        files[2].write(max_key_bytes=99)
        addresses = tuple(map(address_of, cluster.nodes))
        settings = ConsoleSettings(name="here", addresses=addresses, password=SECRET)
        async with open_console(settings, size=(120, 30)) as driver:
            await driver.see("connected to 3 nodes")
            await driver.press("L")
            await driver.see("y  confirm")
            await driver.press("y")
            await driver.see("idle-timeout-seconds")
            assert "n3.pending_restart" in driver.screen
            await driver.press("escape")
            await driver.see("Restart pending: n3")
            files[1].wanted = SettingsError("a typing error")
            await driver.press("L")
            await driver.see("y  confirm")
            await driver.press("y")
            await driver.see("not reloaded at n2: no setting has changed: a typing error")
