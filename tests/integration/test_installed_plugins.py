"""Plugins as they are installed: a module and its metadata somewhere on the path of the server."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import vaylix_protocol as vtp
from vaylix_protocol import NotFound, Ok, Value
from vaylix_server.errors import EXIT_INTERRUPTED
from vaylix_server.testing import ServerProcess

pytestmark = pytest.mark.long

GOOD = """
from vaylix_server import hookimpl
from vaylix_server.interfaces import AckMode

@hookimpl
def vaylix_ack_modes():
    return [AckMode(name="committed", acknowledged=lambda progress: progress.commit)]
"""
HANGS = """
import dataclasses, time
from vaylix_server import hookimpl
from vaylix_server.builtin.storage_wal import open_wal
from vaylix_server.interfaces import StorageBackend

def open_hanging(request):
    return dataclasses.replace(open_wal(request), close=lambda: time.sleep(600))

@hookimpl
def vaylix_storage_backends():
    return [StorageBackend(name="hangs", open=open_hanging)]
"""
KEYS = """
from vaylix_server import hookimpl
from vaylix_server.interfaces import KeySource
from vaylix_storage.errors import KeyringError

class Mask:
    name = "mask"
    def prepare(self):
        pass
    def wrap(self, key, context):
        return bytes(byte ^ 0x55 for byte in key) + context
    def unwrap(self, wrapped, context):
        if wrapped[32:] != context:
            raise KeyringError("wrapped for something else")
        return bytes(byte ^ 0x55 for byte in wrapped[:32])

@hookimpl
def vaylix_key_providers():
    return [KeySource(name="mask", open=lambda key_file: Mask())]
"""
LATE = "from vaylix_server import hookimpl\n\n@hookimpl\ndef vaylix_ack_modes():\n    {}\n"


def install(directory: Path, **plugins: str) -> dict[str, str]:
    """Put plugins, by name, where a server with the returned environment finds them."""
    for name, source in plugins.items():
        (directory / f"{name}_plugin.py").write_text(source, encoding="utf-8")
        metadata = directory / f"{name}-1.dist-info"
        metadata.mkdir(parents=True)
        named = f"Metadata-Version: 2.1\nName: vaylix-{name}\nVersion: 1\n"
        (metadata / "METADATA").write_text(named, encoding="utf-8")
        group = f"[vaylix.server]\n{name} = {name}_plugin\n"
        (metadata / "entry_points.txt").write_text(group, encoding="utf-8")
    return {"PYTHONPATH": os.pathsep.join([str(directory), os.environ.get("PYTHONPATH", "")])}


@pytest.mark.parametrize(
    ("source", "problem"),
    [
        ("import nothing_of_that_name", "ModuleNotFoundError: No module named 'nothing_of_"),
        ("raise SystemExit", "SystemExit: "),
        ("raise SystemExit('no licence')", "SystemExit: no licence"),
        # Not an Exception either: this is how extensions written in Rust panic.
        ("class Panic(BaseException): pass\nraise Panic(3)", "Panic: 3"),
        (LATE.format("raise SystemExit(3)"), "vaylix_ack_modes failed: SystemExit: 3"),
    ],
)
def test_a_broken_plugin_is_left_out_with_a_line_unless_strict(
    tmp_path: Path, source: str, problem: str
) -> None:
    environment = install(tmp_path, bad=source, good=GOOD)
    flags = ("--disable-auth", "--write-ack-mode=committed")
    with ServerProcess(tmp_path / "data", *flags, environment=environment) as server:
        with server.client() as client:
            assert client.ask(vtp.Ping()) == Value(b"PONG")
        assert server.stop() == 0
    expected = f"plugin bad of vaylix-bad is not in use: {problem}"
    assert sum(expected in line for line in server.lines) == 1, server.lines
    assert "is not in use" not in "".join(line for line in server.lines if expected not in line)
    strict = ServerProcess(tmp_path / "none", "--strict-plugins", environment=environment)
    code, errors = strict.wait()
    assert (code, errors.count("\n")) == (1, 1), errors
    assert errors.startswith("plugin bad")
    assert problem in errors
    assert not (tmp_path / "none").exists()


def test_a_disabled_plugin_is_named_and_not_even_imported(tmp_path: Path) -> None:
    witness = tmp_path / "imported"
    source = f"open({str(witness)!r}, 'w')\nraise SystemExit"
    environment = install(tmp_path, bad=source, worse="raise")
    flags = ("--strict-plugins", "--disable-plugins=bad, worse")
    with ServerProcess(tmp_path / "data", *flags, environment=environment) as server:
        assert server.stop() == 0
    for name in ("bad", "worse"):
        expected = f"plugin {name} of vaylix-{name} is not in use: disabled by --disable-plugins"
        assert any(expected in line for line in server.lines), server.lines
    assert not witness.exists()


def test_ctrl_c_while_a_plugin_loads_is_no_fault_of_the_plugin(tmp_path: Path) -> None:
    press = f"import os\nos.kill(os.getpid(), {signal.SIGINT:d})\nwhile True: pass\n"
    environment = install(tmp_path, bad=press)
    server = ServerProcess(tmp_path / "data", environment=environment)
    assert server.wait() == (EXIT_INTERRUPTED, "vaylix: interrupted\n")


def test_a_key_provider_serves_the_server_and_its_tools(tmp_path: Path) -> None:
    data, environment = tmp_path / "data", install(tmp_path, keys=KEYS)
    for expected in (NotFound(), Value(b"v")):
        with ServerProcess(data, "--key-provider=mask", environment=environment) as server:
            with server.admin() as client:
                assert client.ask(vtp.Get(b"k")) == expected
                assert client.ask(vtp.Set(b"k", b"v")) == Ok()
            assert server.stop() == 0
    assert not (data / "storage.key").exists()

    def tool(*words: str) -> subprocess.CompletedProcess[str]:
        command = [Path(sys.executable).with_name("vaylix"), *words, f"--data-dir={data}"]
        variables = os.environ | environment
        return subprocess.run(command, env=variables, capture_output=True, text=True, check=False)

    assert "state=clean" in tool("storage", "verify", "--key-provider=mask").stdout
    unknown = tool("storage", "verify", "--key-provider=musk")
    assert unknown.returncode == 2
    assert "'musk' for --key-provider: expected one of env, file, mask" in unknown.stderr
    assert tool("keys", "rewrap", "--key-provider=mask").returncode == 0
    assert "state=clean" in tool("storage", "verify").stdout
    back = tool("keys", "rewrap", "--new-key-provider=mask")
    assert back.returncode == 0
    assert back.stderr.endswith("start the server with --key-provider mask\n")
    assert "not wrapped by the provider 'file'" in tool("storage", "verify").stderr
    assert "state=clean" in tool("storage", "verify", "--key-provider=mask").stdout


@pytest.mark.parametrize("has_uvloop", [True, False])
def test_the_loop_of_the_server_is_that_of_uvloop_where_there_is_one(
    tmp_path: Path, has_uvloop: bool
) -> None:
    asked = "print('loop of', type(asyncio.get_running_loop()).__module__, flush=True)"
    answer = "progress.commit"
    source = GOOD.replace(answer, f"({asked}, {answer})[1]")
    environment = install(tmp_path, good=f"import asyncio\n{source}")
    if not has_uvloop:
        (tmp_path / "uvloop.py").write_text("raise ImportError\n", encoding="utf-8")
    flags = ("--disable-auth", "--write-ack-mode=committed")
    with ServerProcess(tmp_path / "data", *flags, environment=environment) as server:
        with server.client() as client:
            assert client.ask(vtp.Set(b"k", b"v")) == Ok()
        assert server.stop() == 0
    assert ("loop of uvloop" in server.lines) == has_uvloop, server.lines
    assert any(line.startswith("loop of asyncio") for line in server.lines) != has_uvloop


def test_a_hung_disk_ends_a_shutdown_with_1_and_nothing_is_lost(tmp_path: Path) -> None:
    data, environment = tmp_path / "data", install(tmp_path, hangs=HANGS)
    flags = ("--storage-backend=hangs", "--stop-timeout-seconds=1")
    with ServerProcess(data, *flags, environment=environment) as server:
        with server.admin() as client:
            assert client.ask(vtp.Set(b"k", b"v")) == Ok()
        assert server.stop() == 1
    assert "shutdown exceeded --stop-timeout-seconds 1" in server.lines[-1]
    with ServerProcess(data) as server, server.admin() as client:
        assert client.ask(vtp.Get(b"k")) == Value(b"v")


def test_what_a_plugin_logs_is_in_the_log_of_the_server_with_its_time(tmp_path: Path) -> None:
    source = "import logging\nlogging.getLogger('vault').warning('token expires')"
    environment = install(tmp_path, vault=source)
    with ServerProcess(tmp_path / "data", "--log-timestamps=on", environment=environment) as server:
        assert server.stop() == 0
    assert server.lines[0].rstrip().endswith("Z [WARN] [vault] token expires")
    assert all(line[:4].isdigit() for line in server.lines)


def test_an_ack_mode_that_raises_stops_the_server(tmp_path: Path) -> None:
    environment = install(tmp_path, bad=GOOD.replace("progress.commit", "1 / 0"))
    flags = ("--disable-auth", "--write-ack-mode=committed")
    with ServerProcess(tmp_path / "data", *flags, environment=environment) as server:
        with server.client() as client:
            assert client.ask(vtp.Set(b"k", b"v")).code == "SRV-036"
        assert server.wait()[0] == 1
    assert any("ZeroDivisionError" in line for line in server.lines)


@pytest.mark.parametrize("flag", ["--listen=bad=127.0.0.1:0", "--bad-mode=fast"])
def test_a_flag_of_a_broken_plugin_gives_its_import_error(tmp_path: Path, flag: str) -> None:
    environment = install(tmp_path, bad="import nothing_of_that_name")
    code, errors = ServerProcess(tmp_path / "data", flag, environment=environment).wait()
    assert code == 2
    assert "No module named 'nothing_of_that_name'" in errors
