"""A URL given as a path names a local folder, with a warning that omits its credentials."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from support.sample_directory import Sample
from vaylix_server.cli.command import root_command
from vaylix_server.settings import flag_of, read_configuration, variable_of
from vaylix_storage import RealVfs

URL = "s3://id:hunter2@bucket/x?token=hunter2"
WARNING = "takes a local path, not a URL, so `s3://...` means the local folder `s3:`"


@pytest.fixture(autouse=True)
def _work_in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run(*words):
    return CliRunner().invoke(root_command(), words)


@pytest.mark.parametrize("name", ["data_dir", "wal_archive_dir", "backup_dir", "audit_log_path"])
@pytest.mark.parametrize("text", [URL, f'"{URL}"', f" {URL}\r"])
def test_a_flag_and_a_variable_warn_and_keep_their_meaning(name, text):
    for source, flags, variables in (
        (flag_of(name), {name: text}, {}),
        (variable_of(name), {}, {variable_of(name): text}),
    ):
        configuration = read_configuration(flags, variables)
        (note,) = configuration.notes
        assert note.startswith(f"{source} {WARNING}")
        assert "hunter2" not in note
        assert getattr(configuration.settings, name) == Path(URL)


@pytest.mark.parametrize("text", ["./s3://bucket", "s3:/bucket", "/mnt/s3://bucket", "c://data"])
def test_a_path_that_does_not_begin_like_a_url_gets_no_warning(text):
    assert read_configuration({"data_dir": text}, {}).notes == ()


def test_config_show_warns_about_the_file():
    Path("vaylix.toml").write_text('wal-archive-dir = "s3://bucket/archive"\n')
    shown = run("config", "show", "--config=vaylix.toml")
    assert f"# wal-archive-dir in vaylix.toml {WARNING}" in shown.stdout


def test_a_tool_warns_and_uses_the_local_folder():
    Sample(Path("data"), RealVfs()).fill(clean=True)
    done = run("storage", "copy", "--data-dir=data", f"--target-dir={URL}")
    assert done.exit_code == 0
    assert f"warning: --target-dir {WARNING}" in done.stderr
    assert "hunter2" not in done.output
    assert Path(URL, "node.json").exists()


def test_the_tools_of_an_engine_warn_about_their_flags_and_those_of_the_server():
    said = run(f"--data-engine-key-file={URL}", "engine", "rewrap", f"--add={URL}").stderr
    assert f"warning: --data-engine-key-file {WARNING}" in said
    assert f"warning: --add {WARNING}" in said


def test_a_tool_warns_about_the_paths_that_it_takes_from_the_file():
    Sample(Path("data"), RealVfs()).fill(clean=True)
    Path("vaylix.toml").write_text(f'data-dir = "data"\nwal-archive-dir = "{URL}"\n')
    said = run("keys", "status", "--config=vaylix.toml").stderr
    assert f"warning: wal-archive-dir in vaylix.toml {WARNING}" in said
    assert WARNING not in run("storage", "verify", "--config=vaylix.toml").stderr
