"""Reports merge the replies of several nodes, and say what these lack."""

import pytest

from vaylix_client import connect
from vaylix_client.errors import ConfigurationError
from vaylix_client.reports import NodeReply, backups_report, clients_report, slow_report

NEW = {"extensions": "show_clients,show_backups,show_slow"}
RUNNING = NEW | {"backup_lag_seconds": "40", "backup_from": "T1", "backup_to": "T2"}
FAILURE = "backup_failed: the store is full; free space"
FAILING = NEW | {"backup_lag_seconds": "2", "reason": f"{FAILURE}; disk_low: 1 %"}


def test_the_connections_of_a_pool_count_together():
    def client(name, rate):
        return f"user=a address=b address=h:1 requests=9 rate={rate} name={name}"

    listed = {"1": client("pool", 4), "2": client("job", 6), "3": client("pool", 3), "more": "2"}
    report = clients_report([NodeReply("b", NEW, listed)])
    assert report.summary == "5 connections at b, 2 not listed; pool sends 7/s"
    assert [row.id for row in report.rows] == [2, 1, 3]
    assert report.rows[0].user == "a address=b"


def test_nodes_without_a_list_do_not_pass_for_nodes_without_slow_commands():
    report = slow_report([NodeReply("a", NEW, {}, "refused"), NodeReply("b", {}, {}, "timed out")])
    assert report.summary == "No node lists its slow commands"
    assert report.notes == [
        "a: not listed: refused",
        "b: not listed: timed out",
    ]


@pytest.mark.parametrize(
    ("healths", "summary", "notes"),
    [
        ([NEW], "No continuous backup", []),
        ([FAILING], "nothing is known to be restorable", [f"0: {FAILURE}"]),
        ([FAILING, RUNNING], "40 s behind\nRestores from T1 to T2", [f"0: {FAILURE}"]),
        ([RUNNING, NEW, NEW], "40 s behind", ["1, 2: no continuous backup"]),
        ([NEW | {"data_engine": "postgres"}] * 2, "A data engine keeps the keys", []),
    ],
)
def test_a_backup_is_described_with_its_faults(healths, summary, notes):
    report = backups_report([NodeReply(str(n), health, {}) for n, health in enumerate(healths)])
    assert summary in report.summary
    assert report.notes == notes


@pytest.mark.parametrize("name", ["a b", "a\n", "é", "x" * 1025, b"x", "vaylix-peer"], ids=range(6))
async def test_an_unusable_client_name_is_refused_before_connecting(name, tmp_path):
    with pytest.raises(ConfigurationError, match="client_name"):
        await connect(f"vaylix+unix://{tmp_path}/socket", client_name=name)
