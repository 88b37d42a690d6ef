"""Lines that mislead get a warning, and neither a warning nor its check changes a result."""

import tracemalloc

import pytest
from click.testing import CliRunner

import vaylix_protocol as vtp
from vaylix_client.shell import main
from vaylix_client.testing import Fault, toy_server_thread


@pytest.fixture
def server():
    with toy_server_thread() as toy:
        yield toy


def run(server, *arguments, script=""):
    arguments = ["--port", str(server.port), "--quiet", "--fail", *arguments]
    result = CliRunner().invoke(main, arguments, input=script, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result


@pytest.mark.parametrize(
    "line", ["del old # see mode", "unlink old #mode", "del # mode", "mset a #fff # colours"]
)
def test_a_trailing_comment_gets_a_warning_with_its_line_number(server, line):
    for result in (run(server, script=f"# a\n\n{line}"), run(server, "-c", f"# a\n\n{line}")):
        assert result.stderr.startswith("warning: line 3: # and the words after it are operands")


def test_a_line_with_a_warning_keeps_its_meaning(server):
    result = run(server, script='set path "C:\\Program Files"\nmset a 1 # b')
    assert result.stderr.startswith("warning: line 1: a backslash is dropped")
    assert result.stdout == "OK\nOK\n"
    assert server.store.values == {b"path": b"C:Program Files", b"a": b"1", b"#": b"b"}


def test_intended_hashes_and_backslashes_get_no_warning(server):
    script = r"""
        mset a #fff b #000
        set a #
        del #tag a#b "#c"
        set a "x # \\d \" \n \t"
        set a C:\Shop
        set a '"\d" # x'
        set a {"b": "\u00e9 # x"}
    """
    assert run(server, script=script).stderr == ""
    assert run(server, "del", "a", "#", r"C:\Program Files").stderr == ""


@pytest.mark.parametrize("unit", ["xy", r"\""])
def test_a_quoted_operand_needs_only_a_few_times_its_size(unit):
    line = f'set k "{unit * 20_000}"'
    tracemalloc.start()
    try:
        vtp.parse_command(line)
        assert tracemalloc.get_traced_memory()[1] < 10 * len(line)
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("fault", [Fault.DROP, Fault.HOLD, Fault.WRONG_ID])
def test_a_check_that_fails_is_reported_and_not_repeated(server, fault, monkeypatch):
    monkeypatch.setattr("vaylix_client.shell._preflight.TIMEOUT_SECONDS", 0.3)
    server.replies[vtp.RevokeRole] = vtp.Ok()
    server.faults[vtp.WhoAmI] = fault
    result = run(server, script="revoke role a from b\n" * 3)
    assert result.stdout == "OK\n" * 3
    assert result.stderr.count("the check on a second connection failed") == 3
    assert sum(isinstance(command, vtp.Auth) for command in server.received) <= 2


@pytest.mark.parametrize("end", ["", "exit", "exec", "discard"])
def test_a_script_that_ends_in_a_transaction_gets_a_warning(server, end):
    result = run(server, script=f"multi\nset a 1\n{end}")
    assert ("the transaction was not executed" in result.stderr) == (end in {"", "exit"})
