"""A URL given as a path is refused, and only its scheme is shown."""

from dataclasses import fields
from pathlib import Path

import pytest
from click.testing import CliRunner

from support.sample_directory import Sample
from vaylix_server.cli.command import root_command
from vaylix_server.errors import SettingsError
from vaylix_server.settings import PathText, Settings, flag_of, read_configuration, variable_of
from vaylix_storage import RealVfs

URL = "s3://id:hunter2@bucket/x?token=hunter2"
REFUSAL = "takes a local path, not a URL such as s3://...;"
PATHS = [each.name for each in fields(Settings) if isinstance(each.metadata["kind"], PathText)]


@pytest.fixture(autouse=True)
def _work_in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run(*words):
    return CliRunner().invoke(root_command(), words)


@pytest.mark.parametrize("name", [*PATHS, "local_socket"])
def test_each_setting_for_a_path_refuses_a_url(name):
    for text in (URL, f'"{URL}"', f" {URL}\r"):
        for source, flags, variables in (
            (flag_of(name), {name: text}, {}),
            (variable_of(name), {}, {variable_of(name): text}),
        ):
            with pytest.raises(SettingsError, match=f"^{source} {REFUSAL}") as caught:
                read_configuration(flags, variables)
            assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize("text", ["./s3://bucket", "s3:/bucket", "/mnt/s3://bucket", "c://data"])
def test_a_path_that_does_not_begin_like_a_url_is_taken(text):
    assert read_configuration({"data_dir": text}, {}).settings.data_dir == Path(text)


@pytest.mark.parametrize(
    "line",
    [
        "config show --config=vaylix.toml",
        "keys status --config=vaylix.toml",
        f"config show --config={URL}",
        f"storage copy --data-dir=data --target-dir={URL}",
        f"--data-engine-key-file={URL} engine rewrap",
        f"audit verify {URL}",
        f"healthcheck --data-dir={URL}",
    ],
)
def test_a_tool_refuses_a_url_and_makes_no_folder(line):
    Path("vaylix.toml").write_text(f'data-dir = "data"\nwal-archive-dir = "{URL}"\n')
    done = run(*line.split())
    assert done.exit_code == 2
    assert REFUSAL in done.stderr
    assert "hunter2" not in done.output
    assert not Path("s3:").exists()


def test_the_folder_that_an_earlier_release_made_of_a_url_opens_as_the_refusal_says():
    Path(URL).parent.mkdir(parents=True)
    Sample(Path(URL), RealVfs()).fill(clean=True)
    assert "put ./ in front" in run("storage", "verify", f"--data-dir={URL}").stderr
    done = run("storage", "verify", f"--data-dir=./{URL}")
    assert done.exit_code == 0, done.output
