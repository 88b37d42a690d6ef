"""Options that the offline tools share, as flags and as variables: keys, directory, archive."""

from __future__ import annotations

import json
import os
import shlex
import shutil
from pathlib import Path

import pytest

import vaylix_protocol as vtp
from support.tool_runs import Ended, Run
from vaylix_server import Settings
from vaylix_server.testing import ServerProcess, serve_in_memory

FIXTURES = Path(__file__).parents[2] / "packages/vaylix-storage/tests/data/format3"
TOOLS = [
    "storage verify",
    "storage repair",
    "storage copy",
    "storage migrate",
    "storage dump",
    "keys status",
    "keys rotate",
    "keys rewrap",
    "pitr inspect",
    "pitr restore",
]
OLD_KEY, NEW_KEY = "VAYLIX_STORAGE_KEY", "VAYLIX_NEW_STORAGE_KEY"


@pytest.fixture(scope="module")
def written(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with a snapshot and entries behind it, cleanly closed by the server."""
    path = tmp_path_factory.mktemp("written") / "data"
    with ServerProcess(path) as server, server.admin() as client:
        assert client.ask(vtp.Set(b"first", b"value")) == vtp.Ok()
        assert client.ask(vtp.Save()) == vtp.Ok()
        assert client.ask(vtp.Set(b"last", b"value")) == vtp.Ok()
    return path


@pytest.fixture
def data(written: Path, tmp_path: Path) -> Path:
    return shutil.copytree(written, tmp_path / "data")


def call(tool: str, data: Path, *flags: str) -> list[str]:
    """Return a call of a tool, with a target that is not there yet where it needs one."""
    target = f"--target-dir={data.parent / f'target{len(list(data.parent.iterdir()))}'}"
    if tool == "pitr restore":
        return [*tool.split(), f"--source-dir={data}", target, "--to-sequence=3", *flags]
    targets = [target] if tool == "storage copy" else []
    return [*tool.split(), f"--data-dir={data}", *targets, *flags]


def source_of(tool: str, data: Path) -> Path:
    """Return a directory that the tool can work on."""
    if tool != "storage migrate":
        return data
    return shutil.copytree(FIXTURES / "b_snapshot_and_wal", data.parent / "old")


def contents(path: Path) -> dict[str, bytes]:
    files = (file for file in path.rglob("*") if file.is_file())
    return {str(file.relative_to(path)): file.read_bytes() for file in files}


def new_key() -> str:
    return os.urandom(32).hex()


def value_of(data: Path, *flags: str, key: str | None = None) -> object:
    """Start a server and ask for the last value."""
    environment = {} if key is None else {OLD_KEY: key}
    with ServerProcess(data, *flags, environment=environment) as server, server.admin() as client:
        return client.ask(vtp.Get(b"last"))


# Contradictions


CONTRADICTIONS = [
    *((tool, ["--key-provider=env", "--key-file=x"]) for tool in TOOLS),
    ("keys rewrap", ["--new-key-provider=env", "--new-key-file=x"]),
    ("pitr restore", ["--key-provider=env", "--target-key-file=x"]),
    ("keys rotate", ["--no-wal-archive", "--wal-archive-dir=x"]),
]


@pytest.mark.medium
@pytest.mark.parametrize(("tool", "flags"), CONTRADICTIONS)
def test_conflicting_options_are_a_usage_error(
    tool: str, flags: list[str], data: Path, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(OLD_KEY, new_key())
    monkeypatch.setenv(NEW_KEY, new_key())
    data = source_of(tool, data)
    before = contents(data.parent)
    result = run(*call(tool, data, *flags))
    assert (result.code, result.out) == (2, ""), result
    (line,) = [line for line in result.err.splitlines() if line.startswith("Error: ")]
    assert result.err.endswith(f"{line}\n"), "one line says what is wrong"
    assert all(flag.partition("=")[0] in line for flag in flags)
    assert contents(data.parent) == before


@pytest.mark.parametrize("tool", TOOLS)
def test_a_variable_can_contradict_a_flag_as_well(
    tool: str, data: Path, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("VAYLIX_KEY_FILE", "x")
    monkeypatch.setenv("VAYLIX_KEY_PROVIDER", "env")
    result = run(*call(tool, data))
    assert result.code == 2
    assert "--key-file cannot be used" in result.err


PATHS = [
    *((tool, "--data-dir") for tool in TOOLS if tool != "pitr restore"),
    *((tool, "--key-file") for tool in TOOLS),
    *((tool, "--wal-archive-dir") for tool in TOOLS if tool.startswith(("keys s", "keys ro"))),
    *((tool, "--wal-archive-dir") for tool in TOOLS if tool.startswith("pitr")),
    ("keys rewrap", "--new-key-file"),
    ("storage copy", "--target-dir"),
    ("pitr restore", "--source-dir"),
    ("pitr restore", "--target-dir"),
    ("pitr restore", "--target-key-file"),
]


@pytest.mark.parametrize(("tool", "flag"), PATHS)
def test_an_empty_path_is_not_the_working_directory(
    tool: str, flag: str, data: Path, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(data)
    before = contents(data.parent)
    result = run(*call(tool, data, f"{flag}="))
    assert (result.code, result.out) == (2, ""), result
    *_, line = result.err.splitlines()
    assert line.startswith(f"Error: Invalid value for '{flag}'")
    assert line.endswith(": expected a path")
    assert contents(data.parent) == before


# Another wrapping key


@pytest.mark.long
def test_a_key_in_a_variable_can_be_changed_for_another_one(
    data: Path, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = new_key(), new_key()
    monkeypatch.setenv(NEW_KEY, first)
    moved = run("keys", "rewrap", f"--data-dir={data}", "--new-key-provider=env")
    assert moved.code == 0, moved.err
    assert f"--key-provider env, and {OLD_KEY} set to" in moved.err
    monkeypatch.setenv(OLD_KEY, first)
    monkeypatch.setenv(NEW_KEY, second)
    both = ("keys", "rewrap", f"--data-dir={data}", "--key-provider=env", "--new-key-provider=env")
    # Once more, as after an interruption: then there is nothing left to do.
    for _ in range(2):
        changed = run(*both)
        assert changed.code == 0, changed.err
    verify = ("storage", "verify", f"--data-dir={data}", "--key-provider=env")
    assert run(*verify).err.startswith("[ENG-008]")
    monkeypatch.setenv(OLD_KEY, second)
    assert run(*verify).code == 0
    assert value_of(data, "--key-provider=env", key=second) == vtp.Value(b"value")
    # What is not another key changes nothing, and is not taken for done.
    refused = run(*both)
    assert (refused.code, refused.out) == (2, "")
    assert NEW_KEY in refused.err
    back = run("keys", "rewrap", f"--data-dir={data}", "--key-provider=env")
    assert back.code == 0, back.err
    assert str(data / "storage.key") in back.err
    monkeypatch.delenv(OLD_KEY)
    assert value_of(data) == vtp.Value(b"value")


@pytest.mark.parametrize("present", [[], ["--key-provider=env"]])
def test_a_new_key_that_is_not_there_changes_nothing(
    present: list[str], data: Path, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    key = new_key()
    rewrap = ("keys", "rewrap", f"--data-dir={data}", "--new-key-provider=env")
    if present:
        monkeypatch.setenv(NEW_KEY, key)
        assert run(*rewrap).code == 0
        monkeypatch.delenv(NEW_KEY)
    monkeypatch.setenv(OLD_KEY, key)
    before = contents(data)
    result = run(*rewrap, *present)
    assert (result.code, result.out) == (1, "")
    assert f"the variable {NEW_KEY} is not set" in result.err
    assert contents(data) == before


@pytest.mark.parametrize("is_elsewhere", [False, True])
def test_the_present_key_file_is_no_new_one(
    data: Path, tmp_path: Path, run: Run, *, is_elsewhere: bool
) -> None:
    key = data / "storage.key"
    flags = []
    if is_elsewhere:
        key = key.rename(tmp_path / "key")
        flags = [f"--key-file={key}"]
    before = contents(data)
    result = run("keys", "rewrap", f"--data-dir={data}", f"--new-key-file={key}", *flags)
    assert result.code == 2
    assert "holds the same key as the current" in result.err
    assert contents(data) == before


@pytest.mark.parametrize("relative", ["wal/1-1.wal", "snapshots/9.snapshot", "link/key"])
@pytest.mark.parametrize(
    ("tool", "flag"), [("keys rewrap", "--new-key-file"), ("pitr restore", "--target-key-file")]
)
def test_no_key_goes_among_the_segments_or_snapshots(
    tool: str, flag: str, relative: str, data: Path, run: Run
) -> None:
    (data / "link").symlink_to("wal")
    before = contents(data)
    result = run(*call(tool, data, f"{flag}={data / relative}"))
    assert (result.code, result.out) == (1, ""), result
    assert result.err.startswith("[ENG-002]")
    assert "among the segments and snapshots of a data directory" in result.err
    assert contents(data) == before
    assert list(data.parent.iterdir()) == [data]
    assert run("storage", "verify", f"--data-dir={data}").code == 0


# A key that is kept elsewhere


def keep_elsewhere(tool: str, data: Path, tmp_path: Path) -> Path:
    """Move the key to where only an option leads, and return its path."""
    key = tmp_path / "elsewhere" / "key"
    key.parent.mkdir(mode=0o700)
    if tool != "storage migrate":
        (data / "storage.key").rename(key)
    return key


@pytest.mark.medium
@pytest.mark.parametrize("is_variable", [False, True])
@pytest.mark.parametrize("tool", TOOLS)
def test_every_tool_takes_a_key_that_is_kept_elsewhere(
    tool: str,
    data: Path,
    tmp_path: Path,
    run: Run,
    monkeypatch: pytest.MonkeyPatch,
    *,
    is_variable: bool,
) -> None:
    data = source_of(tool, data)
    key = keep_elsewhere(tool, data, tmp_path)
    before = key.read_bytes() if key.exists() else b""
    if tool != "storage migrate":
        lost = run(*call(tool, data))
        assert (lost.code, lost.err[:9]) == (1, "[ENG-008]"), "without its key it cannot work"
    flags = [f"--key-file={key}"]
    if is_variable:
        monkeypatch.setenv("VAYLIX_KEY_FILE", str(key))
        monkeypatch.setenv("VAYLIX_DATA_DIR", str(data))
        flags = []
    result = run(*call(tool, data, *flags))
    assert result.code == 0, result
    assert not (data / "storage.key").exists(), "it does not come back"
    assert (key.read_bytes() != before) == (tool in {"storage migrate", "keys rewrap"})
    assert run("storage", "verify", f"--data-dir={data}", f"--key-file={key}").code == 0
    check_target(tool, data, key, result, run)


def check_target(tool: str, data: Path, key: Path, result: Ended, run: Run) -> None:
    """See which key opens what a tool has made."""
    targets = list(data.parent.glob("target*"))
    assert len(targets) == (tool in {"storage copy", "pitr restore"})
    if tool == "storage copy":
        assert "the key is stored elsewhere and was not copied" in result.err
    for target in targets:
        assert not (target / "storage.key").exists()
        assert run("storage", "verify", f"--data-dir={target}", f"--key-file={key}").code == 0


@pytest.mark.medium
@pytest.mark.parametrize("is_variable", [False, True])
@pytest.mark.parametrize("tool", TOOLS)
def test_every_tool_takes_a_key_in_a_variable(
    tool: str, data: Path, run: Run, monkeypatch: pytest.MonkeyPatch, *, is_variable: bool
) -> None:
    key = new_key()
    monkeypatch.setenv(NEW_KEY, key)
    assert run("keys", "rewrap", f"--data-dir={data}", "--new-key-provider=env").code == 0
    (data / "storage.key").unlink()
    monkeypatch.setenv(OLD_KEY, key)
    flags = ["--key-provider=env"]
    data = source_of(tool, data)
    if is_variable:
        monkeypatch.setenv("VAYLIX_KEY_PROVIDER", "env")
        flags = []
    more = []
    if tool == "keys rewrap":
        monkeypatch.setenv(NEW_KEY, new_key())
        more = ["--new-key-provider=env"]
    result = run(*call(tool, data, *flags, *more))
    assert result.code == 0, result
    made = [data, *data.parent.glob("target*")]
    assert not any((path / "storage.key").exists() for path in made)
    if tool == "keys rewrap":
        monkeypatch.setenv(OLD_KEY, os.environ[NEW_KEY])
    for path in made:
        assert run("storage", "verify", f"--data-dir={path}", "--key-provider=env").code == 0


def test_the_key_of_a_restored_directory_goes_to_the_target_key_file(
    data: Path, tmp_path: Path, run: Run
) -> None:
    key = tmp_path / "key of the target"
    result = run(*call("pitr restore", data, f"--target-key-file={key}"))
    assert result.code == 0, result.err
    (target,) = data.parent.glob("target*")
    assert not (target / "storage.key").exists()
    assert key.stat().st_mode & 0o777 == 0o600
    assert run("storage", "verify", f"--data-dir={target}").err.startswith("[ENG-008]")
    assert run("storage", "verify", f"--data-dir={target}", f"--key-file={key}").code == 0
    assert key.read_bytes() != (data / "storage.key").read_bytes()


@pytest.mark.parametrize("named_by", ["flag", "link"])
def test_a_recovery_is_wrapped_with_a_key_that_lies_outside_its_source(
    named_by: str, data: Path, tmp_path: Path, run: Run
) -> None:
    key = (data / "storage.key").rename(tmp_path / "outside.key")
    if named_by == "link":
        (data / "storage.key").symlink_to(key)
    result = run(*call("pitr restore", data, *[f"--key-file={key}"] * (named_by == "flag")))
    assert f"needs --key-file {key}\n" in result.err
    (target,) = tmp_path.glob("target*")
    assert not (target / "storage.key").exists()
    assert run("storage", "verify", f"--data-dir={target}", f"--key-file={key}").code == 0


@pytest.mark.parametrize("holder", ["data/keys", "server", "target/keys"])
def test_a_recovery_inherits_no_key_from_a_data_directory(
    holder: str, data: Path, tmp_path: Path, run: Run
) -> None:
    server, target = (shutil.copytree(data, tmp_path / name) for name in ("server", "target"))
    (tmp_path / holder).mkdir(exist_ok=True)
    key = shutil.copy(data / "storage.key", tmp_path / holder / "key")
    flags = f"--key-file={key}", f"--target-dir={target}", "--force"
    result = run(*call("pitr restore", data, *flags))
    assert f"needs --key-file {target / 'storage.key'}\n" in result.err
    shutil.rmtree(data)
    shutil.rmtree(server)
    assert run("storage", "verify", f"--data-dir={target}").code == 0


# Where the data and the archive are


@pytest.mark.parametrize("tool", [tool for tool in TOOLS if tool != "pitr restore"])
def test_every_tool_takes_its_directory_from_a_variable(
    tool: str, data: Path, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = source_of(tool, data)
    arguments = [part for part in call(tool, data) if not part.startswith("--data-dir=")]
    assert run(*arguments).code == 2, "it has to be named somehow"
    monkeypatch.setenv("VAYLIX_DATA_DIR", str(data))
    result = run(*arguments)
    assert result.code == 0, result
    assert result.out
    monkeypatch.setenv("VAYLIX_DATA_DIR", str(data / "elsewhere"))
    named = run(*call(tool, data))
    assert named.code == 0, "a flag goes before a variable"


def test_a_restore_takes_no_directory_from_a_variable(
    data: Path, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What is a source and what a target has to be said."""
    monkeypatch.setenv("VAYLIX_DATA_DIR", str(data))
    arguments = [part for part in call("pitr restore", data) if not part.startswith("--source-dir")]
    assert run(*arguments).code == 2


@pytest.fixture(scope="module")
def archived(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory of which all but the newest entries are in `archive` beside it."""
    root = tmp_path_factory.mktemp("archived")
    little = ("--wal-retain-segments=0", "--snapshot-retain=1")
    flags = (*little, f"--wal-archive-dir={root / 'archive'}")
    for key in (b"first", b"second"):
        with ServerProcess(root / "data", *flags) as server, server.admin() as client:
            assert client.ask(vtp.Set(key, b"value")) == vtp.Ok()
    return root


@pytest.mark.medium
@pytest.mark.parametrize("is_variable", [False, True])
@pytest.mark.parametrize("tool", ["pitr inspect", "pitr restore", "keys status", "keys rotate"])
def test_tools_that_read_the_archive_find_it_by_a_flag_or_a_variable(
    tool: str,
    archived: Path,
    tmp_path: Path,
    run: Run,
    monkeypatch: pytest.MonkeyPatch,
    *,
    is_variable: bool,
) -> None:
    root = shutil.copytree(archived, tmp_path / "root")
    data, archive = root / "data", root / "archive"
    flags = [f"--wal-archive-dir={archive}"]
    without = run(*call(tool, data))
    assert str(archive) not in without.out + without.err
    if is_variable:
        monkeypatch.setenv("VAYLIX_WAL_ARCHIVE_DIR", str(archive))
        flags = []
    if tool == "keys status":
        flags.append("--output=json")
    result = run(*call(tool, data, *flags))
    assert result.code == 0, result
    if tool == "pitr inspect":
        assert "earliest_sequence=0\n" not in without.out
        assert "earliest_sequence=0\n" in result.out
    elif tool == "pitr restore":
        # Entry 3 lies before the only snapshot that the directory has.
        assert (without.code, without.err[:9]) == (1, "[ENG-012]")
        assert "newest_sequence=3\n" in result.out
    elif tool == "keys status":
        (key,) = json.loads(result.out)["keys"]
        assert any(path.startswith(str(archive)) for path in key["used_by"])
    else:
        # Only when the archive is known it is known what is not needed any more.
        assert "were kept" in without.err or "dropped" not in without.out
        assert "were kept" not in result.err
        assert result.out.count(" dropped") == 1


def test_a_rewrap_refuses_the_same_key_and_warns_of_an_old_one(data, tmp_path, run, monkeypatch):
    same, other = shutil.copy(data / "storage.key", tmp_path / "same"), tmp_path / "other"
    monkeypatch.setenv(NEW_KEY, same.read_text())
    before = contents(tmp_path)
    for flag in (f"--new-key-file={same}", "--new-key-provider=env"):
        refused = run(*call("keys rewrap", data, flag))
        assert (refused.code, "the same key" in refused.err) == (2, True)
    assert contents(tmp_path) == before
    assert "warning" not in run(*call("keys rewrap", data, f"--new-key-file={other}")).err
    back = f"--key-file={other}", f"--new-key-file={data / 'storage.key'}"
    assert "rewrap once more" in run(*call("keys rewrap", data, *back)).err


# The configuration file


@pytest.fixture
def config(data, tmp_path, run):
    """The file of a server whose key, archive and audit log are outside its directory."""
    key, archive, log = (tmp_path / name for name in ("key", "archive", "audit.log"))
    assert run(*call("keys rewrap", data, f"--new-key-file={key}")).code == 0
    archive.mkdir()
    for name in ("audit.log", "audit.checkpoints"):
        (data / name).rename(tmp_path / name)
    path = tmp_path / "vaylix.toml"
    path.write_text(
        f'data-dir = "{data}"\nkey-file = "{key}"\nwal-archive-dir = "{archive}"\n'
        f'audit-log-path = "{log}"\npassword-file = "{tmp_path}/not-needed"\n'
    )
    return path


@pytest.mark.parametrize("way", ["behind", "in front", "variable"])
def test_every_tool_reads_the_file_of_the_server(way, data, config, run, monkeypatch):
    def run_tool(tool):
        words = [word for word in call(tool, data) if not word.startswith("--data-dir")]
        flag = f"--config={config}"
        return run(*{"behind": [*words, flag], "in front": [flag, *words]}.get(way, words))

    monkeypatch.setenv("VAYLIX_CONFIG", str(config) if way == "variable" else "overridden")
    for tool in (*TOOLS, "audit verify", "audit tail"):
        result = run_tool(tool)
        assert result.code == 0, (tool, result)
    assert f"{data} does not belong to a node" in run_tool("cluster recover").err
    for tool in ("config show", "plugins list"):
        assert "not-needed" in run_tool(tool).err


@pytest.mark.medium
def test_the_healthcheck_finds_the_server_of_a_file(data, tmp_path, run):
    config = tmp_path / "vaylix.toml"
    with ServerProcess(data) as server, server.admin():
        for more in ("", 'password-file = "missing"'):
            config.write_text(f'data-dir = "{data}"\nport = 0\n{more}')
            assert run("healthcheck", f"--config={config}").code == 0
            assert run(f"--config={config}", "healthcheck").code == 0


def test_flags_override_variables_and_those_the_file(config, tmp_path, run, monkeypatch):
    verify = ("storage", "verify", f"--config={config}")
    assert "provider 'env'" in run(*verify, "--key-provider=env").err
    assert run("keys", "rotate", f"--config={config}", "--no-wal-archive").code == 0
    monkeypatch.setenv("VAYLIX_KEY_FILE", "of-the-variable")
    assert "of-the-variable" in run(*verify).err
    assert run(*verify, f"--key-file={tmp_path / 'key'}").code == 0


def test_an_inherited_file_does_not_change_a_complete_command(
    written, data, config, run, monkeypatch
):
    monkeypatch.setenv("VAYLIX_CONFIG", str(config))
    assert "dropped" not in run(*call("keys rotate", data)).out
    assert "dropped" in run("keys", "rotate").out
    (config.parent / "audit.log").unlink()
    for text in (config.read_text(), "key-fiel = 'x'"):
        config.write_text(text)
        for tool in ("storage verify", "audit verify"):
            assert run(*call(tool, written)).code == 0
    refused = run(*call("storage verify", written, f"--config={config}"))
    assert refused.code == 2
    assert "did you mean key-file" in refused.err


@pytest.mark.long
@pytest.mark.parametrize("named_by", ["file", "variable"])
def test_an_inherited_file_counts_only_for_the_directory_of_its_server(
    named_by, tmp_path, run, monkeypatch
):
    data, key, config = (tmp_path / name for name in ("server", "key", "vaylix.toml"))
    named = data if named_by == "file" else None
    lines = [f'key-file = "{key}"', f'audit-log-path = "{tmp_path}/audit.log"']
    lines += [f'wal-archive-dir = "{tmp_path}/archive"', "wal-retain-segments = 0"]
    lines += ["snapshot-retain = 1", f'data-dir = "{named}"' if named else ""]
    config.write_text("\n".join(lines))
    copies = tmp_path / "by the tool", tmp_path / "by cp"
    with ServerProcess(data, f"--config={config}") as server, server.admin() as client:
        assert client.ask(vtp.Set(b"k", b"early")) == vtp.Ok()
        copy = ("storage", "copy", f"--data-dir={data}", f"--target-dir={copies[0]}")
        assert run(*copy, f"--key-file={key}").code == 0
        shutil.copytree(data, copies[1], ignore=shutil.ignore_patterns("*.sock"))
        assert client.ask_all([vtp.Set(b"k", b"late"), vtp.Save()] * 2) == [vtp.Ok()] * 4
    other = tmp_path / "other"
    with ServerProcess(other) as server, server.admin():
        pass

    def window(directory, *flags):
        result = run("pitr", "inspect", f"--data-dir={directory}", *flags)
        assert result.code == 0, result
        return result.out

    without = {each: window(each, f"--key-file={key}") for each in (data, *copies)}
    monkeypatch.setenv("VAYLIX_CONFIG", str(config))
    if named_by == "variable":
        monkeypatch.setenv("VAYLIX_DATA_DIR", str(data))
    assert window(data) == window(data, f"--config={config}") != without[data]
    for copy in copies:
        assert window(copy) == without[copy] != window(copy, f"--config={config}")
        assert run("keys", "rewrap", f"--data-dir={copy}").code == 2
    for directory in (data, other):
        assert run("audit", "verify", f"--data-dir={directory}").code == 0
    before = key.read_bytes()
    assert run("keys", "rewrap", f"--data-dir={data}").code == (0 if named else 2)
    assert (key.read_bytes() != before) == bool(named)


@pytest.mark.parametrize("is_asked", [False, True], ids=["variable", "flag"])
def test_a_migration_takes_the_key_of_the_configuration(is_asked, data, run, monkeypatch):
    old = source_of("storage migrate", data)
    key, config = data.with_name("key"), data.with_name("vaylix.toml")
    config.write_text(f'data-dir = "{old}"\nkey-file = "{key}"\n')
    monkeypatch.setenv("VAYLIX_CONFIG", str(config))
    done = run(*call("storage migrate", old, *[f"--config={config}"] * is_asked))
    assert (done.code, f"needs --key-file {key}\n" in done.err) == (0, True)
    assert (key.exists(), (old / "storage.key").exists()) == (True, False)


@pytest.mark.parametrize("named_by", ["--config", "VAYLIX_CONFIG", "VAYLIX_KEY_FILE"])
@pytest.mark.parametrize("has_data_dir", [False, True])
def test_a_rewrap_of_a_copy_does_not_replace_the_key_of_the_server(
    named_by, has_data_dir, data, config, tmp_path, run, monkeypatch
):
    copy, key = shutil.copytree(data, tmp_path / "copy"), tmp_path / "key"
    if not has_data_dir:
        config.write_text(f'key-file = "{key}"')
    flags = [f"--config={config}"] * (named_by == "--config")
    if not flags:
        monkeypatch.setenv(named_by, str(config if named_by == "VAYLIX_CONFIG" else key))
    before = contents(tmp_path)
    assert run(*call("keys rewrap", copy, *flags)).code == 2
    assert contents(tmp_path) == before
    assert run(*call("keys rewrap", copy, *flags, f"--new-key-file={tmp_path}/own")).code == 0
    assert run(*call("storage verify", data, *flags)).code == 0


def test_a_refused_rewrap_of_the_server_names_a_line_that_works(data, config, tmp_path, run):
    config.write_text(f'key-file = "{tmp_path}/key"')
    before = (tmp_path / "key").read_bytes()
    refused = run(*call("keys rewrap", data, f"--config={config}"))
    assert run(*shlex.split(refused.err.splitlines()[-1])[1:]).code == 0
    assert (tmp_path / "key").read_bytes() != before


@pytest.mark.parametrize("named_by", ["flag", "variables", "link"])
def test_a_rewrap_of_a_restore_does_not_replace_the_key_of_its_source(
    named_by, data, config, tmp_path, run, monkeypatch
):
    drill, key = tmp_path / "drill", tmp_path / "key"
    restore = ("pitr", "restore", f"--source-dir={data}", f"--target-dir={drill}")
    assert run(*restore, "--to-sequence=1", f"--config={config}").code == 0
    rewrap = [
        "keys",
        "rewrap",
        f"--data-dir={drill}",
        *[f"--key-file={key}"] * (named_by == "flag"),
    ]
    if named_by == "variables":
        monkeypatch.setenv("VAYLIX_KEY_FILE", str(key))
        monkeypatch.setenv("VAYLIX_DATA_DIR", str(drill))
    elif named_by == "link":
        (drill / "storage.key").symlink_to(key)
    before = key.read_bytes()
    refused = run(*rewrap)
    assert (refused.code, "--new-key-file" in refused.err) == (2, True)
    assert run(*rewrap, f"--new-key-file={tmp_path}/own").code == 0
    assert key.read_bytes() == before
    config.write_text(f'data-dir = "{drill}"')
    assert run("keys", "rewrap", f"--config={config}", f"--key-file={tmp_path}/own").code == 0


@pytest.mark.usefixtures("config")
async def test_a_rewrap_of_a_copy_leaves_the_key_of_a_running_server_alone(data, tmp_path, run):
    copy, key = shutil.copytree(data, tmp_path / "copy"), tmp_path / "key"
    rewrap, before = call("keys rewrap", copy, f"--key-file={key}"), key.read_bytes()
    async with serve_in_memory(data.parent, Settings(key_file=key)):
        refused = run(*rewrap)
        assert (refused.code, "a running server uses this key" in refused.err) == (1, True)
        assert run(*rewrap, f"--new-key-file={tmp_path}/own").code == 0
    assert (key.read_bytes(), list(tmp_path.glob("key.*"))) == (before, [])
    assert run(*call("keys rewrap", data, f"--key-file={key}")).code == 0


@pytest.mark.medium
@pytest.mark.usefixtures("config")
def test_a_rewrap_keeps_the_old_key_of_a_file_that_other_directories_share(data, tmp_path, run):
    copy = shutil.copytree(data, tmp_path / "copy")
    done = run(*call("keys rewrap", copy, f"--key-file={tmp_path}/key"))
    (kept,) = tmp_path.glob("key.replaced-*")
    assert f"every other directory with the old key now needs --key-file {kept}\n" in done.err
    assert kept.stat().st_mode & 0o777 == 0o600
    (decoy := tmp_path / "key.replaced-0").write_text("ab" * 32)
    code, refusal = ServerProcess(data, f"--key-file={tmp_path}/key").wait()
    assert (code, refusal[:9], f"needs --key-file {kept}" in refusal) == (1, "[ENG-008]", True)
    decoy.unlink()
    assert run(*call("storage verify", data, f"--key-file={kept}")).code == 0
    assert run(*call("keys rewrap", data, f"--key-file={tmp_path}/key")).code == 1
    assert list(tmp_path.glob("key.*")) == [kept]
