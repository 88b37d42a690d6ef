"""A start and `config show` warn of each setting that has no effect."""

import re
from pathlib import Path

import pytest
from click.testing import CliRunner

import vaylix_protocol as vtp
from support.nodes import until
from vaylix_server.cli.command import root_command
from vaylix_server.settings import Settings
from vaylix_server.testing import serve_in_memory

MEMBER = "--node-id=a --cluster-peers=a@127.0.0.1:1"


@pytest.fixture(autouse=True)
def _in_an_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def warned(flags, **variables):
    shown = CliRunner().invoke(root_command(), [*flags.split(), "config", "show"], env=variables)
    assert shown.exit_code == 0, shown.output
    return sorted(re.findall(r"(?m)^# warning: (\S+)", shown.output))


@pytest.mark.medium
@pytest.mark.parametrize(
    ("used", "unused"),
    [
        ("--node-id=a", "--replication-upstream=a:1 --follower-mode=serve --write-ack-mode=ALL"),
        ("--follower-mode=redirect --wal-sync=flush", "--replication-poll-interval-ms=5"),
        (f"{MEMBER} --follower-mode=serve", "--wal-sync=flush --replication-upstream=a:1"),
        ("--node-id=r --replication-role=follower --replication-upstream=127.0.0.1:1", ""),
        ("", "--tls-min-version=1.3 --wal-archive-retain-seconds=1d --backup-window-seconds=1d"),
        ("--wal-archive-dir=archive --wal-archive-retain-seconds=1d --audit-commands", ""),
        (
            "--snapshot-retain=1 --log-format=json",
            "--snapshot-retain-seconds=9 --log-timestamps=off",
        ),
        ("--disable-auth", "--password=p --auth-failure-limit=9"),
        (f"{MEMBER} --disable-auth --password=p --auth-failure-limit=9", "--write-ack-mode=local"),
        ("--storage-backend=memory", "--audit-commands --disable-plugins=mistyped"),
        ("--listen=RESP=127.0.0.1:1 --resp-scripts=off", "--consul-max-value-bytes=1MiB"),
        (f"{MEMBER} --resp-max-value-bytes=1MiB", "--resp-scripts=off"),
    ],
)
def test_exactly_the_unused_flags_are_named(used, unused):
    assert warned(f"{used} {unused}") == sorted(each.partition("=")[0] for each in unused.split())


def test_a_key_in_a_variable_needs_its_provider():
    assert warned("", VAYLIX_STORAGE_KEY="5a" * 32) == ["VAYLIX_STORAGE_KEY"]
    assert warned("--key-provider=env", VAYLIX_STORAGE_KEY="5a" * 32) == []


def test_the_production_file_of_the_guide_gets_no_warning(tmp_path):
    guide = (Path(__file__).parents[4] / "docs/guide/running.md").read_text()
    (tmp_path / "vaylix.toml").write_text(guide.split("```toml")[1].split("```")[0])
    assert warned("--config=vaylix.toml --password=p --data-dir=data") == []


async def test_a_replica_without_its_role_says_that_it_takes_writes(tmp_path):
    async with serve_in_memory(tmp_path, Settings(replication_upstream="a:1")) as server:
        assert await (await server.login()).ask(vtp.Set(b"k", b"v")) == vtp.Ok()
    warning = "--replication-upstream has no effect: this server is standalone and takes writes"
    assert f"[WARN] [server.configuration] {warning}" in server.output.getvalue()


@pytest.mark.medium
async def test_a_member_is_recognized_by_its_directory(tmp_path):
    async with serve_in_memory(tmp_path, Settings(node_id="a", replication_role="leader")):
        await until((tmp_path / "data/cluster-state.json").exists)
    later = Settings(follower_mode="serve", replication_group_id="other")
    async with serve_in_memory(tmp_path, later) as server:
        names = re.findall(r"(\S+) has no effect", server.output.getvalue())
    assert names == ["--replication-group-id"]
