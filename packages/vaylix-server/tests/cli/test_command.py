"""What the `vaylix` command reports about itself, its settings and its plugins."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from vaylix_server import __version__
from vaylix_server.cli.command import root_command
from vaylix_server.settings import Settings, read_configuration
from vaylix_server.status.native import IS_NATIVE


def run(*words: str, **variables: str) -> Result:
    return CliRunner().invoke(root_command(), words, env=variables, prog_name="vaylix")


def test_it_prints_its_version() -> None:
    result = run("--version")
    native = "on" if IS_NATIVE else "off"
    expected = f"vaylix {__version__} (native module: {native})\n"
    assert (result.exit_code, result.stdout) == (0, expected)
    assert ("several times slower" in result.stderr) is not IS_NATIVE


def test_help_has_a_section_for_each_kind_of_settings() -> None:
    lines = run("--help").output.splitlines()
    titles = [line for line in lines if line.endswith(":") and not line.startswith(" ")]
    assert titles[:2] == ["Commands:", "Listeners, connections and timeouts:"]
    assert titles[-1] == "Other options:"
    assert len(titles) == len(set(titles)) >= 8


def test_the_short_help_fits_two_screens_and_begins_with_an_example_and_the_tools() -> None:
    text = run("-h", COLUMNS="80").output
    assert len(text.splitlines()) <= 2 * 24
    assert max(map(len, text.splitlines())) <= 80
    first_screen = "\n".join(text.splitlines()[:23])
    assert "  vaylix --data-dir " in first_screen
    assert all(f"\n  {tool} " in first_screen for tool in root_command().commands)
    flags, full = set(re.findall(r"--[a-z-]+", text)), run("--help").output
    assert {"--help", "--listen", "--backup-url"} <= flags
    assert flags <= set(re.findall(r"(?m)^  (--[a-z-]+)", full))
    for flag, default in re.findall(r"(--[a-z-]+) .*\(default: (.*)\)", text):
        assert str(getattr(Settings(), flag[2:].replace("-", "_"))) == default


@pytest.mark.medium
@pytest.mark.parametrize("tool", ["healthcheck", "storage", "storage verify"])
def test_a_tool_has_one_help_for_both_flags(tool: str) -> None:
    # click caches a command's help option, and other tests invoke tools without the root command.
    command = [sys.executable, "-m", "vaylix_server", *tool.split()]
    short, long = (subprocess.check_output([*command, flag]) for flag in ("-h", "--help"))
    assert short == long


def test_the_settings_are_shown_with_their_source_as_a_file_for_the_next_start(
    tmp_path: Path,
) -> None:
    file = tmp_path / "vaylix.toml"
    file.write_text('max-connections = 7\nuser = "zo\u00eb \\"z\\""\n', encoding="utf-8")
    result = run(
        "--port=1",
        "--password=secret",
        f"--config={file}",
        "config",
        "show",
        VAYLIX_DISABLE_COMPRESSION="true",
    )
    assert result.exit_code == 0, result.output
    assert "secret" not in result.output
    lines = result.output.splitlines()
    assert "port = 1  # --port" in lines
    assert f"max-connections = 7  # max-connections in {file}" in lines
    assert "disable-compression = true  # VAYLIX_DISABLE_COMPRESSION" in lines
    assert '# bind = "127.0.0.1"' in lines
    assert "# password comes from --password" in lines
    file.write_text(result.output, encoding="utf-8")
    assert read_configuration({}, {}, str(file)).settings == Settings(
        port=1, max_connections=7, disable_compression=True, user='zo\u00eb "z"'
    )


def test_settings_that_no_server_would_start_with_are_refused_when_shown() -> None:
    result = run("--request-burst=5", "config", "show")
    assert result.exit_code == 2
    assert result.output == ("Error: --request-burst requires --requests-per-second\n")


@pytest.mark.long
@pytest.mark.parametrize(
    "flags",
    [
        "--transport=MEMORY",
        "--write-ack-mode=most",
        "--bind=127.0.0.1:9000",
        "--storage-backend=memory --password=p --node-id=a --cluster-peers=a@127.0.0.1:1",
        "--key-provider=env",
        "--ssl --tls-cert=missing.pem --tls-key=missing.key",
        "--ssl=false --tls-cert=missing.pem",
        "--data-engine=postgres",
        "--data-engine=other --data-engine-url=x --password=p --node-id=a --cluster-peers=a@h:1",
    ],
)
def test_config_show_refuses_what_a_start_refuses_in_the_same_words(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, flags: str
) -> None:
    monkeypatch.chdir(tmp_path)
    shown = run("--port=0", *flags.split(), "config", "show")
    assert shown.exit_code in {1, 2}
    assert list(tmp_path.iterdir()) == []
    # A start that gets past its settings changes the signal handlers of the process.
    command = [sys.executable, "-m", "vaylix_server", "--port=0", *flags.split()]
    started = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    # A start names only the first refusal.
    first, *_ = shown.output.splitlines(keepends=True)
    assert (started.returncode, started.stderr) == (shown.exit_code, first)


def test_the_plugins_are_listed_with_their_state_and_the_names_that_they_add() -> None:
    result = run("plugins", "list")
    assert result.exit_code == 0, result.output
    assert "builtin.transport_tcp (vaylix-server): in use" in result.output.splitlines()
    assert "--transport: memory, tcp" in result.output.splitlines()


@pytest.mark.parametrize("shell", ["zsh", "fish"])
def test_there_is_a_completion_script(shell: str) -> None:
    assert "_VAYLIX_COMPLETE" in run("completion", shell).output


@pytest.mark.medium
@pytest.mark.skipif(shutil.which("bash") is None, reason="bash is not installed")
@pytest.mark.parametrize(
    ("words", "completed"),
    [
        ("vaylix --wal-sync b", ["buffered"]),
        ("vaylix --stop", ["--stop-timeout-seconds"]),
        ("vaylix con", ["config"]),
        ("vaylix --port 1 --port 2 plu", ["plugins"]),
    ],
)
def test_bash_completes_flags_words_and_tools(words: str, completed: list[str]) -> None:
    # As bash does it, which calls the function of the script with these variables.
    script = run("completion", "bash").output
    command = f"{script}\nCOMP_WORDS=({words}); COMP_CWORD=$((${{#COMP_WORDS[@]}} - 1))\n"
    command += "compopt() { :; }; _vaylix_completion vaylix; printf '%s\\n' \"${COMPREPLY[@]}\""
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    finished = subprocess.run(
        ["bash", "-c", command],
        env={**os.environ, "PATH": path},
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
    )
    assert (finished.stdout.splitlines(), finished.stderr) == (completed, "")
