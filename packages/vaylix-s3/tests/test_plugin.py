"""What happens before the library is loaded. tests/s3 has the tests with a bucket."""

import subprocess
import sys

import pytest

from vaylix_s3 import vaylix_backup_stores
from vaylix_server.testing import ServerProcess

(SCHEME,) = vaylix_backup_stores()


@pytest.mark.parametrize(
    "url",
    [
        "s3://",
        "s3:///a",
        "s3://me:hunter2@b/a",
        "s3://b/a?x=1",
        "s3://b//a",
        "s3://b/../a",
        "s3://b/a b",
    ],
)
def test_an_invalid_url_is_refused_without_being_repeated(url):
    with pytest.raises(ValueError, match="expected s3://BUCKET/PREFIX") as raised:
        SCHEME.open(url)
    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize(
    ("endpoint", "remedy"),
    [
        ("127.0.0.1:1", "form https://HOST"),
        ("", "form"),
        ("http://127.0.0.1:1", "AWS_ALLOW_HTTP"),
        ("https://127.0.0.1:1\n", "line break or control character from AWS_ENDPOINT_URL"),
    ],
)
def test_an_unusable_endpoint_is_refused_with_its_remedy(monkeypatch, endpoint, remedy):
    monkeypatch.setenv("AWS_ENDPOINT_URL", endpoint)
    with pytest.raises(ValueError, match=remedy):
        SCHEME.open("s3://bucket/prefix")


@pytest.mark.medium
def test_a_server_finds_the_plugin_and_does_not_load_the_library():
    command = [sys.executable, "-v", "-m", "vaylix_server", "plugins", "list"]
    listed = subprocess.run(command, capture_output=True, text=True, check=True)
    assert "s3 (vaylix-s3): in use" in listed.stdout
    assert "import 'vaylix_s3'" in listed.stderr
    assert "import 'obstore" not in listed.stderr


@pytest.mark.medium
def test_a_server_without_the_plugin_names_the_remedy(tmp_path):
    (tmp_path / "key").write_text("5a" * 32)
    # With the plugin this URL would be refused, too, so the library cannot connect anywhere.
    flags = ("--backup-url=s3://", f"--backup-key-file={tmp_path}/key", "--disable-plugins=s3")
    code, errors = ServerProcess(tmp_path / "data", *flags).wait()
    assert code != 0
    assert "pip install '.[s3]'" in errors
