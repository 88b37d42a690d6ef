"""Lines that would be misread are refused, and the check for a warning changes no result."""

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


def run(server, *arguments, script="", exit_code=0):
    arguments = ["--port", str(server.port), "--quiet", "--fail", *arguments]
    result = CliRunner().invoke(main, arguments, input=script, catch_exceptions=False)
    assert result.exit_code == exit_code, result.output
    return result


COLOURS = " ".join(f"c{number} #fff" for number in range(20))
MISREAD = {
    "del old # see mode": "not a comment",
    "unlink old #mode": "not a comment",
    "del # mode": "not a comment",
    f"mset {COLOURS} # colours": "not a comment",
    "mset 'a b' 1 # c": "not a comment",
    r'set path "C:\Shop"': "backslash",
    r'del --prefix "C:\Shop" --yes': "backslash",
    "set name 'ada'": "single quotes",
    "set name 'it's'": "single quotes",
    "set name ''": "single quotes",
    "del 'my key'": "single quotes",
    "auth ada 'Meadow-House-42'": "single quotes",
    "create role 'shop' if not exists": "single quotes",
    'mset a {"b":1}': "JSON",
}


@pytest.mark.parametrize(("line", "cause"), MISREAD.items())
def test_a_line_that_would_be_misread_is_refused_and_not_sent(server, line, cause):
    refusal = run(server, script=f"# a\n\n{line}\nping", exit_code=2).stderr
    assert refusal.startswith("line 3: [CMD-009]")
    assert cause in refusal
    assert "Meadow" not in refusal
    assert cause in run(server, "-c", line, exit_code=2).stderr
    assert {type(command) for command in server.received} == {vtp.Auth}


def test_the_remedies_store_what_was_meant(server):
    script = r"""
        set path "C:\\Shop"
        mset json "{\"b\":1}" "#" "my key" quoted "'ada'"
    """
    run(server, script=script)
    values = {b"path": rb"C:\Shop", b"json": b'{"b":1}', b"#": b"my key", b"quoted": b"'ada'"}
    assert server.store.values == values


def test_intended_hashes_quotes_and_backslashes_are_accepted(server):
    script = r"""
        mset a #fff b #000
        set a #
        del #tag a#b "#c"
        set a "x # \\d \" \n \t"
        mset a it's b 'tis c [1,2] d {}
        set a 'two words'
        del --prefix 'x' --yes
        set a C:\Shop
        set a '"\d" # x'
        set a {"b": "\u00e9 # x"}
    """
    assert run(server, script=script).stderr == ""
    assert (
        run(server, "del", "a", "#", "'b'", '{"c":1}', "[1,", "2]", r"C:\Program Files").stderr
        == ""
    )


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
def test_a_missing_exec_is_a_refusal_except_in_a_plain_pipe(server, end):
    script, is_missing = f"multi\nset a 1\n{end}", end in {"", "exit"}
    strict = run(server, script=script, exit_code=int(is_missing))
    piped = CliRunner().invoke(main, ["--port", str(server.port)], input=script)
    assert piped.exit_code == 0
    for result in (strict, piped):
        assert ("the transaction was not executed" in result.stderr) == is_missing
