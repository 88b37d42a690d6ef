"""The prompt, driven through a pipe that plays the keyboard."""

from __future__ import annotations

import io
import stat
import sys
from typing import TYPE_CHECKING

import pytest
from hypothesis import given
from hypothesis import strategies as st
from prompt_toolkit.application import create_app_session
from prompt_toolkit.completion import CompleteEvent
from prompt_toolkit.document import Document
from prompt_toolkit.input import create_pipe_input
from prompt_toolkit.output import DummyOutput

from vaylix_client import ConfigurationError
from vaylix_client.contexts import read_contexts
from vaylix_client.shell._editor import Editor, KeywordCompleter, PhraseLexer
from vaylix_client.shell._flags import Flags, shell_settings
from vaylix_client.shell._history import (
    LINES_MAX,
    decode_history,
    encode_history,
    history_path,
    save_history,
)
from vaylix_client.shell._input import InputInterruptedError
from vaylix_client.shell._loop import run_shell
from vaylix_client.shell._screen import Screen
from vaylix_client.testing import Fault, ToyServer, toy_server_thread
from vaylix_protocol import Auth, Clear, Get, Incr, Multi, Ping

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from prompt_toolkit.input import PipeInput


def at_prompt(server: ToyServer, editor: Editor, out: io.StringIO) -> None:
    flags = Flags(host="127.0.0.1", port=server.port)
    settings = shell_settings(flags, {}, read_contexts)
    assert run_shell(settings, editor, Screen(out)) == 0


@pytest.fixture
def keyboard() -> Iterator[PipeInput]:
    with create_pipe_input() as pipe, create_app_session(input=pipe, output=DummyOutput()):
        yield pipe


def test_typed_lines_ctrl_c_and_ctrl_d(keyboard: PipeInput, tmp_path: Path) -> None:
    editor = Editor(tmp_path / "history.txt")
    editor.start()
    keyboard.send_text("get a\r")
    assert editor.read_line() == "get a"
    keyboard.send_text("\x03")
    with pytest.raises(InputInterruptedError):
        editor.read_line()
    keyboard.send_text("\x04")
    assert editor.read_line() is None


@pytest.mark.medium
def test_a_session_at_the_prompt_keeps_its_history(keyboard: PipeInput, tmp_path: Path) -> None:
    file = tmp_path / "data" / "history.txt"
    out = io.StringIO()
    with toy_server_thread() as server:
        keyboard.send_text("set k 1\rget k\rget k\rexit\r")
        at_prompt(server, Editor(file), out)
    assert out.getvalue().endswith(
        "OK\nOK\n1\n1\n[INFO] [client.session] received local exit command\n"
    )
    assert file.read_text() == "#V2\nset k 1\nget k\nexit\n"
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert stat.S_IMODE(file.parent.stat().st_mode) == 0o700
    again = Editor(file)
    again.start()
    keyboard.send_text("\x1b[A\x1b[A\r")  # Two lines up.
    assert again.read_line() == "get k"


def test_ctrl_c_clears_the_line_and_ctrl_d_leaves(keyboard: PipeInput, tmp_path: Path) -> None:
    out = io.StringIO()
    with toy_server_thread() as server:
        keyboard.send_text("clear\x03wat\rping\r\x04")
        at_prompt(server, Editor(tmp_path / "history.txt"), out)
        assert not any(isinstance(command, Clear) for command in server.received)
    assert out.getvalue().endswith(
        "OK\n[CMD-002] Unknown Command: unknown command: wat\nPONG\n"
        "[INFO] [client.session] reached end of input\nExiting...\n"
    )


def test_a_lost_connection_is_said_and_the_next_command_connects_again(
    keyboard: PipeInput, tmp_path: Path
) -> None:
    out = io.StringIO()
    with toy_server_thread() as server:
        server.faults[Incr] = Fault.SWALLOW
        keyboard.send_text("incr n\rget n\r\x04")
        at_prompt(server, Editor(tmp_path / "history.txt"), out)
        assert [type(command) for command in server.received] == [Auth, Incr, Auth, Get]
    _, _, answers = out.getvalue().partition("\nOK\n")
    lost, said, *connecting, value, _, _ = answers.splitlines()
    assert lost.endswith("unexpected end of input (outcome unknown)")
    assert said.endswith("the next command connects again")
    assert len(connecting) == 2
    assert value == "1", "the write was not repeated"


def test_a_refused_login_is_not_repeated_by_itself(keyboard: PipeInput, tmp_path: Path) -> None:
    with toy_server_thread(ToyServer(password="Meadow-42!")) as server:
        server.faults[Ping] = Fault.DROP
        keyboard.send_text("ping\rping\r\x04")
        at_prompt(server, Editor(tmp_path / "history.txt"), io.StringIO())
        assert [type(command) for command in server.received] == [Auth, Ping, Ping]


@pytest.mark.parametrize("lost", [Multi, Get])
def test_a_transaction_ends_with_its_connection(
    keyboard: PipeInput, tmp_path: Path, lost: type[Multi | Get]
) -> None:
    out = io.StringIO()
    with toy_server_thread() as server:
        server.faults[lost] = Fault.DROP
        keyboard.send_text("multi\rset a 1\rget a\rset b 1\rexec\rset c 1\r\x04")
        at_prompt(server, Editor(tmp_path / "history.txt"), out)
        assert list(server.store.values) == [b"c"]
    assert "not executed: the connection was lost; nothing was changed\n" in out.getvalue()


def test_passwords_never_enter_the_history(keyboard: PipeInput, tmp_path: Path) -> None:
    file = tmp_path / "history.txt"
    file.write_text("#V2\nauth old hunter1\nget a\n")
    with toy_server_thread() as server:
        keyboard.send_text('auth vaylix vaylix\r"AUTH" ada hunter2 x\r')
        keyboard.send_text("creat user ada password hunter2\rping\r\x04")
        at_prompt(server, Editor(file), io.StringIO())
    assert file.read_text() == "#V2\nget a\nping\n"


def test_what_is_pasted_is_one_command_a_line_but_for_quoted_line_ends(
    keyboard: PipeInput, tmp_path: Path
) -> None:
    editor = Editor(tmp_path / "history.txt")
    for text in ("del a\nset b 2", 'set c "1\n2"'):
        keyboard.send_text(f"\x1b[200~{text}\x1b[201~\r")
    assert [editor.read_line() for _ in range(3)] == ["del a", "set b 2", 'set c "1\n2"']


def test_keys_that_are_no_text_are_reported_and_the_session_goes_on(
    keyboard: PipeInput, tmp_path: Path
) -> None:
    file = tmp_path / "history.txt"
    out = io.StringIO()
    with toy_server_thread() as server:
        # As a terminal sends them that is not set to UTF-8.
        keyboard.send_bytes(b"get caf\xe9\rping\rexit\r")
        at_prompt(server, Editor(file), out)
    assert out.getvalue().endswith(
        "OK\n[CLI-004] Readline Failure: line editor failure: "
        "stream did not contain valid UTF-8\nPONG\n"
        "[INFO] [client.session] received local exit command\n"
    )
    assert file.read_text() == "#V2\nget caf?\nping\nexit\n"


@pytest.mark.parametrize("home", [None, "/dev/null"])
def test_without_a_writable_home_there_is_a_prompt_and_one_line_about_the_history(
    keyboard: PipeInput, monkeypatch: pytest.MonkeyPatch, home: str | None
) -> None:
    monkeypatch.delenv("XDG_DATA_HOME", raising=False)
    monkeypatch.delenv("HOME")
    if home is not None:
        monkeypatch.setenv("HOME", home)
    out = io.StringIO()
    with toy_server_thread() as server:
        keyboard.send_text("ping\rexit\r")
        at_prompt(server, Editor(), out)
    assert out.getvalue().count("[INFO] [client.startup] no history is kept: ") == 1
    assert "\nPONG\n" in out.getvalue()


@pytest.mark.parametrize(
    ("typed", "offered"),
    [
        ("ge", ["get", "getdel", "getex"]),
        ("GE", ["get", "getdel", "getex"]),
        ("show grants ", ["for"]),
        ("show grants for r", ["role"]),
        ("get ", []),
        ("help exp", ["expire", "export"]),
        ("get k", []),
        ("zz", []),
    ],
)
def test_tab_offers_words_of_the_table_only(typed: str, offered: list[str]) -> None:
    document = Document(typed)
    found = list(KeywordCompleter().get_completions(document, CompleteEvent()))
    assert [completion.text for completion in found] == offered
    partial = "" if typed.endswith(" ") else typed.rsplit(maxsplit=1)[-1]
    assert all(completion.start_position == -len(partial) for completion in found)


def test_a_command_phrase_is_coloured() -> None:
    fragments = PhraseLexer().lex_document(Document("show grants for user bob"))(0)
    assert fragments == [("class:phrase", "show grants for user"), ("", " bob")]


@pytest.mark.medium
@given(st.lists(st.text(st.characters(exclude_characters="\0", exclude_categories=["Cs"]))))
def test_history_survives_the_file(lines: list[str]) -> None:
    typed = [line for line in lines if line]
    kept = [line for n, line in enumerate(typed) if n == 0 or line != typed[n - 1]]
    assert decode_history(encode_history(typed).encode()) == kept[-LINES_MAX:]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_history_that_was_edited_elsewhere_is_read(encoding: str) -> None:
    assert decode_history("#V2\r\nget a\r\nping\r\n".encode(encoding)) == ["get a", "ping"]


def test_history_keeps_the_last_hundred_lines() -> None:
    text = encode_history(str(number) for number in range(LINES_MAX + 1))
    assert text.startswith("#V2\n1\n")
    assert len(decode_history(text.encode())) == LINES_MAX


def test_private_files_replace_and_are_private(tmp_path: Path) -> None:
    file = tmp_path / "f"
    file.write_text("old")
    file.chmod(0o644)
    save_history(file, ["new"])
    assert file.read_text() == "#V2\nnew\n"
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert list(tmp_path.iterdir()) == [file]


def test_the_data_directory_of_each_platform() -> None:
    home = {"HOME": "/home/u"}
    assert str(history_path("linux", home).parent) == "/home/u/.local/share/vaylix"
    assert str(history_path("linux", {"XDG_DATA_HOME": "/x", **home}).parent) == "/x/vaylix"
    assert str(history_path("linux", {"XDG_DATA_HOME": "rel", **home}).parent).startswith("/home/u")
    darwin = "/home/u/Library/Application Support/dev.vaylix.vaylix"
    assert str(history_path("darwin", home).parent) == darwin
    assert history_path("win32", {"APPDATA": "A"}).parent.parts == ("A", "vaylix", "vaylix", "data")
    with pytest.raises(ConfigurationError) as caught:
        history_path(sys.platform, {})
    assert caught.value.code == "CLI-005"


def test_a_mistyped_user_command_stays_out_of_the_history(
    keyboard: PipeInput, tmp_path: Path
) -> None:
    mistyped = ["create user ada pasword", "alter user ada", "creat usr ada", "add user ada"]
    mistyped += ["atuh ada", "login ada", "login", "acl setuser ada", "ping\\nauth ada"]
    mistyped += ["#auth ada", "# create user ada"]
    kept = "gte a\nset a\nwatch a\ncreate role r\ncreate user ada with token\nget user\n"
    kept += "follow user\nwatch user\nusage user\n# new prices\\nset a 1\n#del a\nread --prefix a\n"
    file = tmp_path / "history.txt"
    file.write_text("#V2\n" + "".join(f"{line} hunter2\n" for line in mistyped) + kept)
    with toy_server_thread() as server:
        keyboard.send_text("create user ada passwd hunter2\r\x04")
        at_prompt(server, Editor(file), io.StringIO())
    assert file.read_text() == f"#V2\n{kept}"
