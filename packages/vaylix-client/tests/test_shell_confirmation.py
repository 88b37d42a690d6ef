"""The question at the prompt before all keys are destroyed, or all writes stop."""

import io

import pytest
from prompt_toolkit.application import create_app_session
from prompt_toolkit.input import create_pipe_input
from prompt_toolkit.output import DummyOutput

from vaylix_client.contexts import read_contexts
from vaylix_client.shell._editor import Editor
from vaylix_client.shell._flags import Flags, shell_settings
from vaylix_client.shell._loop import run_shell
from vaylix_client.shell._screen import Screen
from vaylix_client.testing import toy_server_thread
from vaylix_protocol import (
    Clear,
    DbSize,
    Entries,
    ErrorCode,
    Health,
    MaintenanceOn,
    Ok,
    Restore,
    RestoreFrom,
    error_reply,
)


class Person(DummyOutput):
    """Reads the terminal, and answers once the question is there."""

    def __init__(self, keyboard, answer):
        self.seen = ""
        self._keyboard, self._answer = keyboard, answer

    def write(self, data):
        self.seen += data
        if self._answer and "[y/N]" in self.seen:
            self._keyboard.send_text(self._answer)
            self._answer = ""


@pytest.fixture
def server():
    with toy_server_thread() as toy:
        toy.store.values = {b"a": b"1", b"b": b"2"}
        yield toy


@pytest.fixture
def session(server, tmp_path):
    def run(typed, answer):
        settings = shell_settings(Flags(port=server.port), {}, read_contexts)
        with create_pipe_input() as keyboard:
            person = Person(keyboard, f"{answer}exit\r")
            with create_app_session(input=keyboard, output=person):
                editor = Editor(tmp_path / "history")
            keyboard.send_text(typed)
            assert run_shell(settings, editor, Screen(io.StringIO())) == 0
        return person.seen

    return run


@pytest.mark.medium
@pytest.mark.parametrize("line", ["clear", "FLUSHDB", "restore {}", "restore from a.json"])
@pytest.mark.parametrize("answer", ["y\r", "yes\r", "\r", "no\r", "\x03", "\x04"])
def test_all_keys_are_destroyed_only_after_a_yes(server, session, line, answer):
    assert f"all 2 keys of 127.0.0.1:{server.port}" in session(f"{line}\r", answer)
    is_sent = isinstance(server.received[-1], Clear | Restore | RestoreFrom)
    assert is_sent == answer.startswith("y")


def test_a_user_who_may_not_count_is_asked_too(server, session):
    server.replies[DbSize] = error_reply(ErrorCode.PERMISSION_DENIED)
    assert "ALL keys" in session("clear\r", "y\r")
    assert server.store.values == {}


def test_on_a_data_engine_the_question_names_all_servers_and_counts_no_keys(server, session):
    server.replies[Health] = Entries(((b"data_engine", b"postgres"),))
    assert "affects all servers of its database" in session("clear\r", "y\r")
    assert (server.store.values, DbSize() in server.received) == ({}, False)


@pytest.mark.parametrize(("answer", "left"), [("y", [b"c"]), ("n", [b"a", b"b", b"c"])])
def test_the_question_adds_nothing_to_a_transaction(server, session, answer, left):
    assert "At EXEC this deletes ALL keys" in session(
        "multi\rclear\r", f"{answer}\rset c 3\rexec\r"
    )
    assert list(server.store.values) == left
    assert DbSize() not in server.received


@pytest.mark.parametrize("block", ["\x1b[200~clear\ny\nset c 3\x1b[201~\r", "clear\ry\rset c 3\r"])
@pytest.mark.parametrize(("answer", "left"), [("y", [b"c"]), ("n", [b"a", b"b"])])
def test_pasted_lines_are_no_answer_and_run_only_after_a_yes(server, session, block, answer, left):
    session(block, f"{answer}\r")
    assert list(server.store.values) == left


@pytest.mark.parametrize("answer", ["y", "n"])
def test_the_maintenance_of_a_leader_begins_only_after_a_yes(server, session, answer):
    server.replies = {Health: Entries(((b"role", b"leader"),)), MaintenanceOn: Ok()}
    seen = session("maintenance on\r", f"{answer}\r")
    assert "writes of the whole cluster" in seen
    assert "promote follower" in seen
    assert (MaintenanceOn() in server.received) == (answer == "y")
