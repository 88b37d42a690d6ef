"""The default password serves only the default user, and only on loopback."""

import pickle
from dataclasses import replace

import pytest
from click.testing import CliRunner

import vaylix_protocol as vtp
from vaylix_server import Settings, SettingsError, compose
from vaylix_server.cli.command import root_command
from vaylix_server.testing import serve_in_memory

EXPOSING = ["--bind=0.0.0.0", "--bind=127.0.0.1,::", "--listen=resp=0.0.0.0:1", "--user=admin"]


@pytest.fixture(autouse=True)
def _in_an_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run(line, **variables):
    return CliRunner().invoke(root_command(), line.split(), env=variables)


@pytest.mark.parametrize("flag", EXPOSING)
@pytest.mark.parametrize("tool", ["", "config show"])
def test_a_start_without_a_password_is_refused_and_stores_nothing(tmp_path, flag, tool):
    refused = run(f"{flag} {tool}")
    assert refused.exit_code == 2
    assert "set --password-file or VAYLIX_PASSWORD" in refused.stderr
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("flag", EXPOSING)
def test_a_given_password_is_accepted_even_if_it_is_the_default(tmp_path, flag):
    (tmp_path / "password").write_text("vaylix")
    assert run(f"{flag} config show", VAYLIX_PASSWORD="vaylix").exit_code == 0
    assert run(f"{flag} --password-file=password config show").exit_code == 0


@pytest.mark.parametrize(
    "line",
    [
        "--bind=localhost,127.0.0.2,[::1] config show",
        "--bind=0.0.0.0 --disable-auth config show",
        "--bind=0.0.0.0 plugins list",
    ],
)
def test_loopback_tools_and_a_server_without_logins_need_no_password(line):
    assert run(line).exit_code == 0


def test_an_embedded_server_has_the_same_rule():
    exposed = replace(Settings(), bind="0.0.0.0")
    with pytest.raises(SettingsError, match="the default password is only for loopback"):
        compose(exposed)
    compose(replace(exposed, password="vaylix"))


@pytest.mark.parametrize("name", ["user", "replication_user"])
def test_a_user_name_does_not_protect_a_cluster(name):
    node = {"node_id": "a", "replication_role": "leader", "bind": "192.0.2.1", name: "nodes"}
    with pytest.raises(SettingsError, match="a cluster cannot use the default credentials"):
        Settings(**node, password="vaylix")
    Settings(**node, password="vaylix", replication_password="of the nodes")


@pytest.mark.parametrize("given", ["the stored one", "vaylix"])
async def test_the_remedy_keeps_a_stored_password(tmp_path, given):
    for password in ("the stored one", given):
        async with serve_in_memory(tmp_path, Settings(password=password)) as server:
            client = await server.handshake()
            assert await client.ask(vtp.Auth("vaylix", "the stored one")) == vtp.Ok()


def test_settings_from_another_process_still_lack_their_password():
    with pytest.raises(SettingsError, match="only for loopback"):
        pickle.loads(pickle.dumps(Settings(bind="192.0.2.1"))).check_password()
