"""The recipe of CONTRIBUTING.md adds a command to a copy of the sources, in Python alone."""

import importlib
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from vaylix_server.status.native import IS_NATIVE

ROOT = Path(__file__).resolve().parents[2]
NATIVE_MODULES = ("vaylix_storage.keyspace.native._native", "vaylix_server.vtp2._native")
WIRE_COMMAND = """class Double(CommandBase, frozen=True, gc=False):
    opcode: ClassVar[Opcode] = Opcode.DOUBLE
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("double <key>", "Double a number"),
        layout=(KEY,),
        reply=ReplyKind.INTEGER,
        permission="write",
        queueable=True,
        change=Change(Target.DATA, reversible=True, subject="key"),
    )
    key: bytes
"""
LOG_COMMAND = """class Double(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=30):
    key: bytes
"""
SEMANTICS = """def double(state, command, now_ms):
    return _add(state.table, command.key, int(state.table.value(command.key, now_ms)), now_ms)
"""
OPERATION = """c.Double, semantics.double, operands=_KEY, returns=_SCALAR, access=Access.WRITE,
    writes=True, grows=True, can_fail=True, since=11, value_keys=_KEY.keys), Operation(
"""
# A file, a text in it, and what is inserted before that text.
RECIPE = (
    ("protocol/_constants.py", "DUMP_DOWNLOAD = ", "DOUBLE = 0xFE\n    "),
    ("protocol/commands/_data.py", "class Decr(", WIRE_COMMAND),
    ("protocol/commands/_coordination.py", "| data.Decr\n", "| data.Double "),
    ("protocol/commands/__init__.py", "Decr,\n", "Double, "),
    ("protocol/commands/__init__.py", '"Decr",', '"Double", '),
    ("protocol/commands/__init__.py", "| Decr\n", "| Double "),
    ("storage/commands.py", "class Decr(", LOG_COMMAND),
    ("storage/commands.py", "| Decr\n", "| Double "),
    ("storage/keyspace/_semantics.py", "def decrement(", SEMANTICS),
    ("storage/keyspace/_operations.py", "c.Decr, ", OPERATION),
    (
        "server/commands/handlers/data.py",
        "vtp.Decr: ",
        "vtp.Double: data(log.Double, lambda c: log.Double(c.key)), ",
    ),
    ("server/state/machine.py", "10\nSOURCES_VERSION", "1 + "),
)
PROGRAM = """
from pathlib import Path
import vaylix_protocol as vtp
from vaylix_server.status.native import IS_NATIVE
from vaylix_server.testing import ServerProcess

assert IS_NATIVE
data, double, get = Path("data"), vtp.parse_command("double n"), vtp.Get(b"n")
in_multi = [vtp.Multi(), vtp.Incr(b"n"), double, vtp.Exec()]
in_atomic = vtp.Atomic((), (vtp.Incr(b"n"), double))
with ServerProcess(data, "--state-machine-version-max=10") as server, server.admin() as client:
    for requests in ([double], in_multi, [in_atomic]):
        assert "DOUBLE needs state machine version 11" in str(client.ask_all(requests))
with ServerProcess(data) as server, server.admin() as client:
    replies = client.ask_all([vtp.Set(b"n", b"3"), double, get])
    assert replies == [vtp.Ok(), vtp.Integer(6), vtp.Value(b"6")]
    assert client.ask_all(in_multi)[-1].results == (vtp.Integer(7), vtp.Integer(14))
    assert client.ask(in_atomic).results == (vtp.Integer(15), vtp.Integer(30))
    server.kill()
with ServerProcess(data) as server, server.admin() as client:
    assert client.ask(get) == vtp.Value(b"30")
"""


@pytest.mark.long
@pytest.mark.skipif(not IS_NATIVE, reason="VAYLIX_PURE is set")
def test_a_command_in_python_alone_works_beside_the_native_path(tmp_path):
    sources = tmp_path / "sources"
    for package in ("protocol", "storage", "server"):
        source = ROOT / f"packages/vaylix-{package}/src"
        ignored = shutil.ignore_patterns("*.so", "__pycache__")
        shutil.copytree(source, sources, ignore=ignored, dirs_exist_ok=True)
    for name in NATIVE_MODULES:
        shutil.copy(importlib.import_module(name).__file__, sources.joinpath(*name.split(".")[:-1]))
    for name, anchor, inserted in RECIPE:
        path = sources / f"vaylix_{name}"
        text = path.read_text(encoding="utf-8")
        assert anchor in text, name
        path.write_text(text.replace(anchor, inserted + anchor, 1), encoding="utf-8")
    variables = os.environ | {"PYTHONPATH": str(sources)}
    subprocess.run([sys.executable, "-c", PROGRAM], cwd=tmp_path, env=variables, check=True)
