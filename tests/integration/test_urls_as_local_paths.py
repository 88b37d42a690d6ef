"""Shell, console and libraries refuse a URL as a local path, and show only its scheme."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from vaylix_client import ConfigurationError
from vaylix_client.blocking import connect
from vaylix_client.contexts import read_contexts
from vaylix_client.shell import main as shell
from vaylix_client.testing import toy_server_thread
from vaylix_node import Tls, recover
from vaylix_protocol import Entries, Health, Info
from vaylix_storage import Store
from vaylix_tui.cli import main as console

# No filter of secrets would recognize this one.
URL = "s3://bucket/hunter2"
REFUSAL = "takes a local path, not a URL such as s3://...;"
SHARED_FLAGS = ["--data-dir", "--password-file", "--token-file", "--ssl true --tls-ca-cert"]


@pytest.fixture(autouse=True)
def _work_in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def toy():
    with toy_server_thread() as server:
        server.replies |= {Health: Entries(()), Info: Entries(())}
        yield server


def assert_refused(said):
    assert REFUSAL in said
    assert "hunter2" not in said
    assert not Path("s3:").exists()


@pytest.mark.parametrize(
    ("program", "words"),
    [
        *((program, words) for program in (shell, console) for words in SHARED_FLAGS),
        (shell, "--file"),
        (shell, "--value-file"),
        (shell, "export"),
        (shell, "import - --source-password-file"),
    ],
)
def test_a_url_behind_a_flag_for_a_path_is_a_usage_error(toy, program, words):
    result = CliRunner().invoke(program, ["--port", str(toy.port), *words.split(), URL])
    assert result.exit_code == 2
    assert_refused(result.stderr)


@pytest.mark.parametrize("program", [shell, console])
@pytest.mark.parametrize("variable", ["VAYLIX_PASSWORD_FILE", "VAYLIX_TOKEN_FILE"])
def test_a_variable_for_a_file_refuses_a_url(toy, program, variable):
    result = CliRunner().invoke(program, ["--port", str(toy.port)], env={variable: URL})
    assert result.exit_code != 0
    assert_refused(result.stderr)


def test_a_folder_with_the_name_of_a_scheme_takes_an_export_as_the_refusal_says(toy):
    Path("s3:/bucket").mkdir(parents=True)
    assert CliRunner().invoke(shell, ["--port", str(toy.port), "export", f"./{URL}"]).exit_code == 0
    assert Path(URL).exists()


def test_the_client_library_refuses_a_url_as_a_file(toy):
    Path("config.toml").write_text(f'[contexts.a]\nurls = ["db:1"]\npassword_file = "{URL}"')
    address = f"127.0.0.1:{toy.port}"
    with connect(address) as client:
        for call in (
            lambda: connect(address, token_file=URL),
            lambda: connect(f"vaylix://{address}?ssl=true&ca_cert={URL}"),
            lambda: read_contexts(Path("config.toml")),
            lambda: client.backup_download(URL),
            lambda: client.restore_upload(URL),
        ):
            with pytest.raises(ConfigurationError) as caught:
                call()
            assert_refused(str(caught.value))


def test_store_and_node_refuse_a_url_as_a_path():
    with Store.open("data") as store:
        for call in (
            lambda: Store.open(URL),
            lambda: Store.open("other", archive_directory=URL),
            lambda: store.backup(URL),
            lambda: store.restore_backup(URL),
            lambda: Store.restore_to_point("data", URL, sequence=1),
            lambda: recover(URL, secret="s" * 16),
            lambda: Tls(certificate="a.pem", key=URL, authority="ca.pem"),
        ):
            with pytest.raises(ValueError, match=REFUSAL) as caught:
                call()
            assert_refused(str(caught.value))
