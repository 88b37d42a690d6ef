"""What signals do to a server."""

import signal
import socket
import time

import pytest

import vaylix_protocol as vtp
from support.processes import logged
from vaylix_protocol import Ok, Value

pytestmark = pytest.mark.long

# Less than a stop waits for clients that do not take their replies.
REFUSED_WITHIN_SECONDS = 5.0


def test_it_serves_stops_at_sigterm_with_0_and_keeps_everything(start, tmp_path):
    for expected in (vtp.NotFound(), Value(b"v")):
        node = start(data=tmp_path / "data")
        with node.login() as client:
            assert client.ask(vtp.Get(b"k")) == expected
            assert client.ask(vtp.Set(b"k", b"v")) == Ok()
        node.process.signal(signal.SIGTERM)
        assert_it_stopped_well(node.process)


STOPPING = pytest.mark.parametrize(
    "number", [signal.SIGTERM, signal.SIGINT], ids=lambda number: signal.Signals(number).name
)


def assert_it_stopped_well(server):
    assert server.wait() == (0, "")
    assert any("everything acknowledged is on disk" in line for line in server.lines)


def assert_nothing_is_replayed(client):
    """The last snapshot holds all there is, so the stop before has taken it."""
    metrics = client.ask(vtp.Metrics())
    assert isinstance(metrics, vtp.Entries)
    assert dict(metrics.pairs)[b"vaylix.persistence.wal.entry.replayed.count"] == b"0"


@STOPPING
def test_what_is_in_flight_at_a_signal_is_answered_and_kept(start, number):
    node = start()
    with node.login() as client:
        client.send([vtp.Incr(b"n")] * 3000)
        assert client.receive() == vtp.Integer(1)
        node.process.signal(number)
        answered = 1
        try:
            while True:
                assert client.receive() == vtp.Integer(answered + 1)
                answered += 1
        except ConnectionError:
            pass
    assert_it_stopped_well(node.process)
    with start(data=node.data).login() as client:
        # Every answer was kept, and nothing was done without an answer.
        assert client.ask(vtp.Get(b"n")) == Value(b"%d" % answered)
        assert_nothing_is_replayed(client)


def dial_until_refused(address):
    """Return when nobody listens any more; connections still accepted are closed immediately."""
    deadline = time.monotonic() + REFUSED_WITHIN_SECONDS
    while time.monotonic() < deadline:
        try:
            socket.create_connection(address).close()
        except ConnectionRefusedError:
            return
        except ConnectionResetError:
            pass
        time.sleep(0.01)
    raise AssertionError("it still accepts connections")


@STOPPING
def test_no_connection_is_accepted_while_requests_drain(start, number):
    # More than the kernel takes from the server for a client that does not read.
    keys = (b"big",) * 27
    values = vtp.Strings((b"v" * 262_144,) * 27)
    node = start("--disable-compression")
    with node.login() as client:
        assert client.ask(vtp.Set(b"big", b"v" * 262_144)) == Ok()
        # They arrive together, so that all have been taken when the first is answered.
        client.send([vtp.Ping(), vtp.MGet(keys), vtp.MGet(keys), vtp.Incr(b"n")])
        assert client.receive() == Value(b"PONG")
        node.process.signal(number)
        dial_until_refused(node.process.address)
        # It is already doing what it is asked for.
        node.process.signal(number)
        assert [client.receive() for _ in range(3)] == [values, values, vtp.Integer(1)]
        with pytest.raises(ConnectionError):
            client.receive()
    assert_it_stopped_well(node.process)
    with start(data=node.data).login() as client:
        assert client.ask(vtp.Get(b"n")) == Value(b"1")
        assert_nothing_is_replayed(client)


# The kernel takes the smaller reply whole, but the client does not.
@pytest.mark.parametrize("value_count", [3, 27])
def test_a_request_that_is_not_read_any_more_destroys_no_earlier_reply(start, value_count):
    node = start("--disable-compression")
    with node.login() as client, node.login() as idle:
        client.shrink_window()
        assert client.ask(vtp.Set(b"big", b"v" * 262_144)) == Ok()
        client.send([vtp.Ping(), vtp.MGet((b"big",) * value_count), vtp.Incr(b"n")])
        assert client.receive() == Value(b"PONG")
        node.process.signal(signal.SIGTERM)
        with pytest.raises(ConnectionError):
            idle.receive()
        client.send([vtp.Ping()])
        assert client.receive() == vtp.Strings((b"v" * 262_144,) * value_count)
        assert client.receive() == vtp.Integer(1)
    assert_it_stopped_well(node.process)


def test_a_stop_does_not_wait_for_a_client_that_leaves_without_its_replies(start):
    node = start("--disable-compression")
    with node.login() as client, node.login() as idle:
        client.shrink_window()
        assert client.ask(vtp.Set(b"big", b"v" * 262_144)) == Ok()
        client.send([vtp.Ping(), vtp.MGet((b"big",) * 3)])
        assert client.receive() == Value(b"PONG")
        node.process.signal(signal.SIGTERM)
        with pytest.raises(ConnectionError):
            idle.receive()
    left_at = time.monotonic()
    logged(node.process, "everything acknowledged is on disk")
    assert time.monotonic() - left_at < REFUSED_WITHIN_SECONDS
    assert_it_stopped_well(node.process)


def test_a_client_that_does_not_read_delays_a_stop_by_half_its_limit(start):
    # After the whole limit the exit code would be 1.
    node = start("--stop-timeout-seconds=8", "--disable-compression")
    with node.login() as client:
        assert client.ask(vtp.Set(b"big", b"v" * 262_144)) == Ok()
        # More than the kernel takes from the server for a client that does not read.
        client.send([vtp.Ping(), *[vtp.MGet((b"big",) * 27)] * 3])
        client.receive()
        node.process.signal(signal.SIGTERM)
        assert_it_stopped_well(node.process)


def test_sighup_stops_nothing_and_a_failed_final_snapshot_loses_nothing(start):
    node = start()
    with node.login() as client:
        node.process.signal(signal.SIGHUP)
        logged(node.process, "[INFO] [server.reload]")
        assert client.say("set k v") == "OK"
        (node.data / "snapshots").rmdir()
        (node.data / "snapshots").touch()
        node.process.signal(signal.SIGINT)
        with pytest.raises(ConnectionError):
            client.receive()
    assert node.process.wait()[0] == 1
    logged(node.process, "snapshot_failed: no snapshot was taken")
    (node.data / "snapshots").unlink()
    with start(data=node.data).login() as client:
        assert client.say("get k") == "v"
