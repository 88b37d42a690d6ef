"""A start and `config show` refuse each setting that has no effect, or warn of it."""

import re
from pathlib import Path

import pytest
from click.testing import CliRunner

from support.nodes import until
from vaylix_server import Settings, SettingsError
from vaylix_server.app.plugins import load_plugins
from vaylix_server.app.unused_settings import unused_protections
from vaylix_server.cli.command import root_command
from vaylix_server.testing import serve_in_memory

MEMBER = "--node-id=a --cluster-peers=a@127.0.0.1:1"


@pytest.fixture(autouse=True)
def _in_an_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def warned(flags, **variables):
    shown = CliRunner().invoke(root_command(), [*flags.split(), "config", "show"], env=variables)
    assert shown.exit_code == 0, shown.output
    return sorted(re.findall(r"(?m)^# warning: (\S+)", shown.output))


def refused(flags, **variables):
    shown = CliRunner().invoke(root_command(), [*flags.split(), "config", "show"], env=variables)
    assert shown.exit_code == 2, shown.output
    return shown.stderr


@pytest.mark.medium
@pytest.mark.parametrize(
    ("used", "unused"),
    [
        ("--node-id=a", "--replication-user=nodes --write-ack-mode=ALL"),
        ("--follower-mode=serve --wal-sync=flush", "--replication-poll-interval-ms=5"),
        (f"{MEMBER} --follower-mode=redirect", "--wal-sync=flush --replication-upstream=a:1"),
        ("--node-id=r --replication-role=follower --replication-upstream=127.0.0.1:1", ""),
        ("", "--wal-archive-retain-seconds=1d --backup-window-seconds=1d"),
        ("--wal-archive-dir=archive --wal-archive-retain-seconds=1d --audit-commands", ""),
        (
            "--snapshot-retain=1 --log-format=json",
            "--snapshot-retain-seconds=9 --log-timestamps=off",
        ),
        ("--disable-auth", "--password=p --auth-failure-limit=9"),
        (f"{MEMBER} --disable-auth --password=p --auth-failure-limit=9", "--write-ack-mode=local"),
        ("--storage-backend=memory", "--audit-retain-files=1 --disable-plugins=mistyped"),
        ("--listen=RESP=127.0.0.1:1 --resp-scripts=off", "--consul-max-value-bytes=1MiB"),
        (f"{MEMBER} --resp-max-value-bytes=1MiB", "--resp-scripts=off"),
    ],
)
def test_exactly_the_unused_flags_are_named(used, unused):
    assert warned(f"{used} {unused}") == sorted(each.partition("=")[0] for each in unused.split())


def test_a_key_in_a_variable_needs_its_provider():
    assert "set --key-provider env" in refused("", VAYLIX_STORAGE_KEY="5a" * 32)
    assert warned("--key-provider=env", VAYLIX_STORAGE_KEY="5a" * 32) == []


def test_the_production_file_of_the_guide_gets_no_warning(tmp_path):
    guide = (Path(__file__).parents[4] / "docs/guide/running.md").read_text()
    (tmp_path / "vaylix.toml").write_text(guide.split("```toml")[1].split("```")[0])
    assert warned("--config=vaylix.toml --password=p --data-dir=data") == []


@pytest.mark.parametrize(
    ("flags", "remedy"),
    [
        ("--tls-min-version=1.3", "turn it on with --ssl"),
        ("--storage-backend=memory --audit-commands", "set --audit-log-path"),
        ("--storage-backend=memory --audit-fail-policy=block", "set --audit-log-path"),
        ("--storage-backend=memory --audit-sink=stdout", "set --audit-log-path"),
        ("--replication-upstream=a:1", "--replication-role follower"),
        ("--node-id=a --replication-role=leader --replication-upstream=a:1", "role follower"),
    ],
)
def test_a_protection_that_would_be_off_is_refused(flags, remedy):
    assert remedy in refused(flags)


async def test_a_replica_without_its_role_does_not_start(tmp_path):
    with pytest.raises(SettingsError, match="would take writes alone"):
        async with serve_in_memory(tmp_path, Settings(replication_upstream="a:1")):
            pass
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        *((name, "SSL") for name in ("TLS", "USE_TLS", "SSL_ENABLED")),
        ("SSL_CERT", "TLS_CERT"),
        ("TLS_CLIENT_CA_FILE", "TLS_CLIENT_CA"),
        ("PASSWD", "PASSWORD"),
        *((name, "PASSWORD_FILE") for name in ("PASSWORD_PATH", "PASS_FILE")),
        ("BACKUP_URI", "BACKUP_URL"),
        ("PEERS", "CLUSTER_PEERS"),
        ("CLUSTER_PEER", "CLUSTER_PEERS"),
        ("PASSWORDFILE", "PASSWORD_FILE"),
        ("PASSWROD", "PASSWORD"),
        ("MAX_MEMORY", "MAX_MEMORY_BYTES"),
        ("CONFIG_FILE", "CONFIG"),
        *((name, "DATA_DIR") for name in ("DATADIR", "DATA_DIR_PATH")),
        ("AUDIT_LOG", "AUDIT_LOG_PATH"),
        ("DATA_ENGINE_KEY", "DATA_ENGINE_KEY_FILE"),
        ("STORAGE_KEY_FILE", "KEY_FILE"),
        ("CLUSTER_PASSWORD", "REPLICATION_PASSWORD"),
        ("IDLE_TIMEOUT_MS", "IDLE_TIMEOUT_SECONDS"),
        ("RESP_SCRIPT", "RESP_SCRIPTS"),
    ],
)
def test_a_misspelled_variable_is_refused_without_its_value(typed, meant):
    # The image sets the second variable.
    variables = {f"VAYLIX_{typed}": "hunter2", "VAYLIX_DATA_DIR": "data"}
    said = refused("", **variables)
    assert f"replace it by VAYLIX_{meant}, with a value in the form" in said
    assert "hunter2" not in said
    assert CliRunner().invoke(root_command(), ["--user=a"], env=variables).stderr == said


@pytest.mark.parametrize("typed", ["VAYLIX_ENABLE_AUTH", "VAYLIX_ENABLE_AUDIT"])
def test_no_hint_points_to_the_opposite(typed):
    shown = CliRunner().invoke(root_command(), ["config", "show"], env={typed: "true"})
    assert f"{typed} is not a setting" in shown.output
    assert "VAYLIX_DISABLE" not in shown.output


def test_a_foreign_or_harmless_variable_does_not_stop_a_start():
    names = (
        "HOST",
        "PORT_A",
        "CLUSTER",
        "PATH",
        "IMAGE_TAG",
        "RESP_MAX_REQUEST_PAYLOAD_BYTES",
        "PASWORD",
    )
    names += ("USER_FILE", "KEY", "CLUSTER_PORT", "AUDIT_SINK_FILE")
    variables = {f"VAYLIX_{name}": "1" for name in names} | {"VAYLIX_TLS": "false"}
    assert warned("--password=p --disable-plugins=resp", **variables) == []


@pytest.mark.parametrize(
    "form", ['["{}","{}"]', "[{}]", "[{} {}]", "{{{},{}}}", "({},{})", '"{}","{}"', "{},'{}'"]
)
@pytest.mark.parametrize(
    ("variable", "parts"),
    [
        ("VAYLIX_AUDIT_KEYS", ("a/*", "b/*")),
        ("VAYLIX_DISABLE_PLUGINS", ("resp", "consul")),
        ("VAYLIX_MEMORY_QUOTAS", ("a/*=1MiB", "b/*=1MiB")),
        ("VAYLIX_LISTEN", ("resp=127.0.0.1:1", "consul=127.0.0.1:2")),
        ("VAYLIX_PROTOCOL_OPTIONS", ("resp-scripts=off", "resp-max-value-bytes=9")),
        ("VAYLIX_CLUSTER_PEERS", ("a@127.0.0.1:1", "b@127.0.0.1:2")),
    ],
)
def test_the_syntax_of_a_list_is_refused(form, variable, parts):
    refused("--node-id=a", **{variable: form.format(*parts)})


@pytest.mark.medium
async def test_a_member_is_recognized_by_its_directory(tmp_path):
    async with serve_in_memory(tmp_path, Settings(node_id="a", replication_role="leader")):
        await until((tmp_path / "data/cluster-state.json").exists)
    later = Settings(
        follower_mode="redirect", replication_group_id="other", replication_upstream="a:1"
    )
    async with serve_in_memory(tmp_path, later) as server:
        names = re.findall(r"(\S+) has no effect", server.output.getvalue())
    assert names == ["--replication-upstream", "--replication-group-id"]


@pytest.mark.parametrize(
    ("name", "own", "preset"), [("data-dir", "mine", "usual"), ("bind", "127.0.0.2", "127.0.0.1")]
)
def test_a_variable_of_the_image_does_not_overrule_the_file_in_silence(name, own, preset):
    variable, flags = f"VAYLIX_{name.upper().replace('-', '_')}", "--config=vaylix.toml"
    Path("vaylix.toml").write_text(f'{name} = "{own}"')
    said = refused(flags, **{variable: preset})
    assert (f"set {variable}={own}" in said, "move any data" in said) == (True, name == "data-dir")
    assert warned(flags, **{variable: own}) == []
    assert warned(f"{flags} --{name}={own}", **{variable: preset}) == []
    listed = CliRunner().invoke(root_command(), [flags, "plugins", "list"], env={variable: preset})
    assert listed.exit_code == 0


def test_two_spellings_of_one_directory_do_not_contradict_each_other(tmp_path):
    Path("vaylix.toml").write_text('data-dir = "data/"')
    assert warned("--config=vaylix.toml", VAYLIX_DATA_DIR=f"{tmp_path}/./data") == []


def test_a_login_method_is_refused_while_logins_are_off():
    settings = Settings(disable_auth=True, authenticator="any://issuer")
    (refusal,) = unused_protections(settings, load_plugins().storage_backend("wal"))
    assert refusal.startswith("--authenticator has no effect: --disable-auth")
