"""A script sends its reads together, and still answers and stops as if it sent each alone."""

import io

import pytest
from click.testing import CliRunner

from vaylix_client.blocking._link import SocketLink
from vaylix_client.contexts import read_contexts
from vaylix_client.shell import main
from vaylix_client.shell._flags import Flags, shell_settings
from vaylix_client.shell._input import PipedInput
from vaylix_client.shell._loop import run_shell
from vaylix_client.shell._screen import Screen
from vaylix_client.testing import Fault, toy_server_thread
from vaylix_protocol import ErrorCode, Exists, Get, MGet, Read, ReadPrefix, Set

# So many that the lines behind them are read ahead.
READS = "".join(f"get k{number}\n" for number in range(300))
ANSWERS = "".join(f"{number}\n" for number in range(300))


@pytest.fixture
def server():
    with toy_server_thread() as toy:
        toy.store.values = {b"k%d" % number: b"%d" % number for number in range(300)}
        yield toy


@pytest.fixture
def round_trips(monkeypatch):
    """The commands of each round trip."""
    trips, exchange_all = [], SocketLink.exchange_all

    def record(link, calls, *arguments):
        trips.append([call.command for call in calls])
        return exchange_all(link, calls, *arguments)

    monkeypatch.setattr(SocketLink, "exchange_all", record)
    return trips


def piped(server, script, *flags):
    return CliRunner().invoke(main, ["--port", str(server.port), "-q", *flags], input=script)


def test_reads_share_round_trips_and_writes_do_not(server, round_trips):
    script = READS + "get k1\nset k1 new\nget k1\nget none\nget k2\nmulti\nget k3\nget k4\nexec\n"
    answers = ANSWERS + "1\nOK\nnew\nNOT_FOUND\n2\nOK\nQUEUED\nQUEUED\n3\n4\n"
    assert piped(server, script).stdout == answers
    assert len(round_trips) < 100
    assert all(isinstance(each, Get) for trip in round_trips if len(trip) > 1 for each in trip)
    assert sum(isinstance(each, Get) for each in server.received) == script.count("get ")


@pytest.mark.parametrize(
    ("line", "exit_code"),
    [("get none", 5), ("exists k1", 4), ("get", 2), ("get\rk1", 2), ("get k1 # note", 2)],
)
def test_a_strict_script_stops_at_its_first_refusal(server, line, exit_code):
    server.replies[Exists] = ErrorCode.PERMISSION_DENIED.reply("no")
    ended = piped(server, f"{READS}get k1\n{line}\nget k2\nset k1 new\n", "--fail")
    assert (ended.exit_code, ended.stdout) == (exit_code, ANSWERS + "1\n")
    assert ended.stderr.startswith("line 302: ")
    assert not any(isinstance(each, Set) for each in server.received)


def test_a_read_of_a_prefix_is_not_taken_for_a_read_of_two_keys(server):
    piped(server, f"{READS}get k1\nread --prefix k1\n")
    assert [each for each in server.received if isinstance(each, Read | ReadPrefix)] == [
        ReadPrefix(b"k1")
    ]


def test_a_lost_connection_ends_a_script_at_its_line(server):
    server.faults[MGet] = Fault.DROP
    ended = piped(server, f"{READS}mget k1\nget k2\nset k1 new\n", "--fail")
    assert (ended.exit_code, server.store.values[b"k1"]) == (3, b"1")
    assert ANSWERS.startswith(ended.stdout)


@pytest.mark.parametrize(
    ("kind", "line", "answer"), [(Exists, "exists k1", "true"), (Set, "set a b", "OK")]
)
def test_at_the_rate_limit_a_script_pauses_and_sends_each_line_alone(
    server, round_trips, monkeypatch, kind, line, answer
):
    server.replies[kind] = ErrorCode.RATE_LIMITED.reply("slow down")
    monkeypatch.setattr("time.sleep", lambda _: server.replies.clear())
    ended = piped(server, f"{READS}{line}\n{READS}", "--fail")
    assert (ended.exit_code, ended.stdout) == (0, f"{ANSWERS}{answer}\n{ANSWERS}")
    assert {len(trip) for trip in round_trips[-301:]} == {1}


def test_all_answers_are_written_before_the_shell_waits_for_input(server):
    written, seen, parts = io.BytesIO(), [], [f"{READS}get k".encode(), b"7\n", b""]

    class Input(io.RawIOBase):
        def readable(self):
            return True

        def readinto(self, buffer):
            seen.append(written.getvalue().decode())
            return io.BytesIO(parts.pop(0)).readinto(buffer)

    settings = shell_settings(Flags(port=server.port), {}, read_contexts)
    screen = Screen(io.TextIOWrapper(written), is_quiet=True)
    assert run_shell(settings, PipedInput(Input()), screen) == 0
    assert seen == ["", ANSWERS, ANSWERS + "7\n"]
