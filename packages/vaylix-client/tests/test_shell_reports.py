"""The layouts that status replies have on a terminal, and only there."""

import io

import pytest

from vaylix_client.shell._screen import Screen
from vaylix_protocol import Entries, Health, ShowClients, ShowCluster, ShowLocks
from vaylix_protocol.grammar import OutputMode, format_reply

CLUSTER = {
    "health": "ready",
    "leader_node_id": "a",
    # An older server has only these two fields of a member.
    "member.a.advertise_addr": "10.0.0.1:9173",
    "member.a.voter": "true",
    "member.b.eu.advertise_addr": "10.0.0.2:9173",
    "member.b.eu.voter": "true",
    "member.b.eu.state": "unreachable",
    "member.b.eu.lag_entries": "52",
    "member.b.eu.last_contact_ms": "185000",
    "member.b.eu.version": "1.2.3",
    "warning": "the next failure of a voter stops writes",
}


class Terminal(io.StringIO):
    def isatty(self):
        return True


def entries(fields):
    return Entries(tuple((key.encode(), value.encode()) for key, value in fields.items()))


def shown(command, fields, kind=Terminal, output=None):
    Screen(out := kind(), output=output).show_answer(command, entries(fields))
    return out.getvalue().splitlines()


def test_the_members_are_a_table_with_the_warning_below():
    assert shown(ShowCluster(), CLUSTER) == [
        "health  ready",
        "",
        "MEMBER  ADDRESS        ROLE    STATE        LAG  CONTACT    VERSION",
        "a       10.0.0.1:9173  leader  unknown      -    -          -",
        "b.eu    10.0.0.2:9173  voter   unreachable  52   3 min ago  1.2.3",
        "",
        "WARNING: the next failure of a voter stops writes",
    ]


def test_the_initial_members_of_a_new_cluster_are_a_table():
    fields = {"initial_member.a.address": "h:1", "initial_member.a.state": "missing"}
    assert shown(ShowCluster(), fields)[-1].split() == ["a", "h:1", "missing"]


def test_the_servers_of_a_data_engine_are_a_table_without_control_characters():
    servers = {
        "a.address": ("h:1", "ready", "900", "0.16.0"),
        "\x1b[2J": ("h\n:2", "silent", "185000", "\x07"),
    }
    fields = {"role": "standalone", "server_count": "2"} | {
        f"server.{name}.{key}": value
        for name, values in servers.items()
        for key, value in zip(("address", "state", "last_seen_ms", "version"), values, strict=True)
    }
    assert shown(ShowCluster(), fields) == [
        "role          standalone",
        "server_count  2",
        "",
        "SERVER     ADDRESS  STATE   SEEN       VERSION",
        "a.address  h:1      ready   0.9 s ago  0.16.0",
        r"\u001b[2J  h\n:2    silent  3 min ago  \u0007",
    ]
    assert "server.a.address.state" in "".join(shown(ShowCluster(), fields, output=OutputMode.JSON))
    assert shown(ShowCluster(), {"servers_unknown": "no route"}) == ["servers_unknown  no route"]


def test_health_counts_the_extensions_unless_a_table_is_asked_for():
    fields = {"status": "ready", "extensions": "read,wait", "reason": "a\nb"}
    assert shown(Health(), fields) == [
        "status      ready",
        "reason      a\\nb",
        "extensions  2 (--output table lists them)",
    ]
    assert "extensions | read,wait" in shown(Health(), fields, output=OutputMode.TABLE)


def test_clients_are_a_table_unless_they_have_unknown_fields():
    client = "user=tim b address=[::1]:4 age=3.0 idle=0.1 last=GET waiting=0"
    assert shown(ShowClients(), {"7": client, "more": "2"})[1:] == [
        "7   tim b  [::1]:4  3.0  0.1   GET   0",
        "and 2 more",
    ]
    assert shown(ShowClients(), {"7": f"{client} new=1"})[-1].endswith("new=1")


@pytest.mark.parametrize(
    ("kind", "output"),
    [(io.StringIO, None), (io.StringIO, OutputMode.TABLE), (Terminal, OutputMode.JSON)],
)
def test_a_pipe_and_a_chosen_output_get_keys_and_values(kind, output):
    expected = format_reply(entries(CLUSTER), output or OutputMode.PLAIN)
    assert shown(ShowCluster(), CLUSTER, kind, output) == expected.splitlines()


@pytest.mark.parametrize("kind", [Terminal, io.StringIO])
def test_show_locks_points_to_the_held_locks_only_on_a_terminal(kind, capsys):
    text = "".join(shown(ShowLocks(), {}, kind)) + capsys.readouterr().err
    assert ('"holder --prefix" lists held locks' in text) == (kind is Terminal)
