"""Maintenance mode over the wire. What it refuses is a column of test_matrix.py."""

import pytest

from support.processes import eventually


@pytest.fixture
def maintained(admin):
    assert admin.say("maintenance on a new disk") == "OK"
    yield admin
    assert admin.say("maintenance off") == "OK"


def test_the_status_names_file_and_reason(maintained):
    status = maintained.entries("maintenance status")
    assert list(status) == ["enabled", "path", "reason", "scope"]
    assert status["path"].endswith("/maintenance.mode")
    assert (status["enabled"], status["reason"]) == ("true", "a new disk")
    assert maintained.entries("health")["maintenance_mode"] == "true"
    assert maintained.entries("health")["ready"] == "true"
    assert maintained.entries("info")["runtime.maintenance_mode"] == "true"


def test_backups_and_snapshots_can_be_taken(maintained):
    maintained.check("""
        backup to before.json => OK
        save                  => OK
        snapshot              => OK
    """)


def test_it_can_be_ended_twice_but_not_begun_twice(admin):
    admin.check("""
        maintenance off => OK
        maintenance off => OK
        maintenance on  => OK
        maintenance on  => SRV-033
        maintenance off => OK
        set k 1         => OK
    """)


def test_a_file_exists_as_long_as_it_is_on(admin, node):
    path = node.data / "maintenance.mode"
    admin.say("maintenance on")
    status, text = admin.entries("maintenance status"), path.read_bytes()
    admin.say("maintenance off")
    assert (status, text) == (
        {"enabled": "true", "path": str(path), "scope": "node"},
        b"maintenance=on\n",
    )
    assert admin.entries("maintenance status") == {"enabled": "false", "path": str(path)}
    assert not path.exists()


@pytest.mark.parametrize(
    ("line", "reply", "kept"), [("exec", "SRV-033", "1"), ("discard", "OK", "0")]
)
def test_an_open_transaction_waits_for_its_end_or_is_discarded(admin, node, line, reply, kept):
    with node.login() as client:
        client.say("multi")
        client.say("set maintained 1")
        admin.say("maintenance on")
        replies = [client.say(each) for each in ("drop role r", "maintenance off", line)]
        admin.say("maintenance off")
        assert replies == ["SRV-033", "SRV-016", reply]
        client.say("exec")
        assert client.say("del maintained") == kept


@pytest.mark.long
def test_any_file_begins_it_and_snapshots_and_sweeps_go_on(start):
    node = start()
    with node.login() as client:
        assert client.say("set short 1 px 1") == "OK"
    node.process.kill()
    (node.data / "maintenance.mode").touch()
    with start("--snapshot-interval-seconds=1", data=node.data).login() as client:
        assert client.say("set k 1") == "SRV-033"
        for name in (
            "persistence.wal.entry.replayed",
            "persistence.snapshot.completed",
            "storage.expiration.sweep",
            "storage.expired.key.removed",
        ):
            eventually(lambda name=name: client.entries("metrics")[f"vaylix.{name}.count"] != "0")
