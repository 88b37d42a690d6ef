"""A URL in the wrong place puts its password into no message and no record."""

import dataclasses
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

import vaylix_protocol as vtp
from support.http_port import serve_http
from support.resp import serve_resp
from vaylix_client import ClientError, blocking
from vaylix_server import Settings, SettingsError
from vaylix_server.cli.command import root_command
from vaylix_server.settings import Text
from vaylix_server.testing import serve_in_memory

URL = "redis://ada:hunter1,hunter2@hunter3/hunter4#hunter5?hunter6@localhost:1"
NAMES = [
    each.name
    for each in dataclasses.fields(Settings)
    if isinstance(each.metadata["kind"], Text)
    and each.repr
    and each.name not in {"backup_url", "audit_sink", "local_socket"}
]


@pytest.mark.parametrize("name", NAMES)
def test_a_setting_that_takes_no_url_refuses_one(name):
    with pytest.raises(SettingsError, match="takes no URL with credentials") as refused:
        Settings(**{name: URL})
    assert "hunter" not in str(refused.value)


def test_config_show_omits_the_url(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shown = CliRunner().invoke(root_command(), [f"--backup-dir=./{URL}", "config", "show"])
    assert "# backup-dir comes from --backup-dir" in shown.stdout
    assert "hunter" not in shown.output


def test_an_error_of_the_library_omits_the_url():
    with pytest.raises(ClientError) as refused:
        blocking.connect("vaylix://127.0.0.1:1", ssl=True, ca_cert=URL)
    assert "hunter" not in f"{refused.value} {refused.value!r}"


@pytest.mark.medium
@pytest.mark.parametrize(
    "line",
    [
        "vaylix {}",
        "vaylix --port {}",
        "vaylix storage verify {}",
        "vaylix healthcheck --port {}",
        "vaylix-client --port {} ping",
        "vaylix-tui --port {}",
        "vaylix-bench run {}",
    ],
)
def test_no_command_repeats_the_url(tmp_path, line):
    program, *words = line.format(URL).split()
    command = [Path(sys.executable).with_name(program), *words]
    ended = subprocess.run(command, capture_output=True, text=True, cwd=tmp_path, check=False)
    assert ended.returncode == 2
    assert "redis://..." in ended.stderr
    assert "hunter" not in ended.stdout + ended.stderr


async def test_the_audit_log_has_the_exact_pattern_of_a_grant(tmp_path):
    pattern = "https://shop.example:8443/u/a@b.org/*"
    async with serve_in_memory(tmp_path) as server:
        grant = vtp.GrantPermission("read", pattern, "admin")
        assert await (await server.login()).ask(grant) == vtp.Ok()
    assert pattern in (tmp_path / "data/audit.log").read_text()


async def test_the_errors_of_the_other_ports_omit_a_url(tmp_path):
    async with serve_resp(tmp_path / "resp") as server:
        replies = await (await server.login()).ask_all([URL], ["CLIENT", URL])
        assert ["redis://..." in reply.text for reply in replies] == [True, True]
    async with serve_http(tmp_path / "http") as server:
        reply = await server.client.ask("PUT kv/k?acquire=redis://ada:hunter2@db")
        assert b"redis://..." in reply.body


async def test_an_error_of_the_redis_port_omits_a_url_that_is_longer_than_its_quote(tmp_path):
    url = f"redis://ada:{'hunter2' * 100}@db"
    async with serve_resp(tmp_path) as server:
        replies = await (await server.login()).ask_all(
            [url],
            ["EXPIRE", "k", "1", url],
            ["EVAL", "return redis.call(ARGV[1])", "0", url],
            ["EVAL", "return redis.call('GET', ARGV[1])", "0", url],
        )
    assert ["redis://..." in reply.text for reply in replies] == [True] * 4
    assert "hunter" not in str(replies)


@pytest.mark.medium
async def test_replies_and_logs_omit_a_url_that_is_an_operand(tmp_path):
    settings = Settings(node_id="a", replication_role="leader", audit_commands=True)
    async with serve_in_memory(tmp_path, settings) as server:
        admin, other = await server.login(), await server.handshake()
        while await admin.ask(vtp.Set(b"k", b"v")) != vtp.Ok():
            pass
        replies = [await other.ask(vtp.Auth(URL, "long-secret-42"))]
        for command in (
            vtp.ClusterJoin("b", URL),
            vtp.ClusterRemove(URL),
            vtp.DropUser(URL),
            vtp.CreateUser(URL, "long-secret-42"),
            vtp.CreateRole(URL),
            vtp.UnlockUser(URL),
            vtp.ClusterMaintenanceOn(URL),
            vtp.Set(b"k", b"v"),
            vtp.Info(),
            vtp.Health(),
        ):
            replies.append(await admin.ask(command))  # noqa: PERF401
        assert [replies[4].code, replies[5].code] == ["SRV-030", "SRV-030"]
    audit = (tmp_path / "data/audit.log").read_text()
    assert '"address":"redis://..."' in audit
    for text in (*map(repr, replies), *server.output.getvalue().split("\n"), *audit.split("\n")):
        assert "hunter" not in text
