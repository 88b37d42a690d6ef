"""Server, client and node treat files of settings, secrets and certificates alike."""

import subprocess
from pathlib import Path

import pytest
import trustme

from support.resp_process import program
from vaylix_client import ConfigurationError, ConnectError, aio
from vaylix_client.contexts import read_contexts
from vaylix_server.app.server import compose
from vaylix_server.errors import SettingsError, StartupError
from vaylix_server.settings import Settings, settings_from_text

LIMIT = 16 * 1024 * 1024
TOO_LARGE = "/dev/zero is larger than 16 MiB"


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    """Write PEM files that lack their last newline into the working directory."""
    monkeypatch.chdir(tmp_path)
    root = trustme.CA()
    intermediate = root.create_child_ca()
    leaf = intermediate.issue_cert("127.0.0.1")
    other = trustme.CA()
    for name, blobs in {
        "cert": leaf.cert_chain_pems,
        "key": [leaf.cert_chain_pems[0], leaf.private_key_pem],
        "ca": [other.cert_pem, root.cert_pem],
        "intermediate": [intermediate.cert_pem],
        "other": [other.cert_pem],
    }.items():
        Path(name).write_bytes(b"".join(blob.bytes().strip() for blob in blobs))


def prepend_to_each_block(text):
    for file in map(Path, ("cert", "key", "ca")):
        file.write_bytes(file.read_bytes().replace(b"-----BEGIN", text + b"-----BEGIN"))


async def round_trip(server_files=None, **client_files):
    names = {"tls_cert": "cert", "tls_key": "key", "tls_client_ca": "ca", **(server_files or {})}
    settings = Settings(
        port=0,
        ssl=True,
        data_dir=Path("data"),
        storage_backend="memory",
        **{flag: Path(name) for flag, name in names.items()},
    )
    options = {"ca_cert": "ca", "client_cert": "cert", "client_key": "key", **client_files}
    async with (
        compose(settings) as server,
        await aio.connect(f"vaylix://{server.address}", ssl=True, **options) as client,
    ):
        await client.set("a", "1")
        return await client.get("a")


@pytest.mark.parametrize("start", [b"", b"subject=CN=ca\n"])
async def test_pem_files_may_be_joined_without_a_newline(start):
    prepend_to_each_block(start)
    assert await round_trip() == b"1"


async def test_a_client_trusts_an_intermediate_ca_but_no_other():
    assert await round_trip(ca_cert="intermediate") == b"1"
    with pytest.raises(ConnectError, match="VERIFY_FAILED"):
        await round_trip(ca_cert="other")


@pytest.fixture
def plain_ca():
    command = [program("openssl"), "req", "-x509", "-noenc", "-newkey", "ed25519"]
    command += ["-addext", "subjectAltName=IP:127.0.0.1"]
    for arguments in (
        "-subj /CN=ca -keyout ca.key -out ca",
        "-subj /CN=db -CA ca -CAkey ca.key -keyout key -out cert",
    ):
        subprocess.run([*command, *arguments.split()], check=True, capture_output=True)


@pytest.mark.usefixtures("plain_ca")
async def test_a_ca_needs_no_key_usage():
    assert await round_trip() == b"1"


@pytest.mark.parametrize("flag", ["tls_cert", "tls_key", "tls_client_ca", "tls_peer_ca"])
async def test_a_server_refuses_an_endless_pem_file(flag):
    with pytest.raises(StartupError, match=TOO_LARGE):
        await round_trip({flag: "/dev/zero"})


@pytest.mark.parametrize("option", ["ca_cert", "client_cert", "client_key", "token_file"])
async def test_a_client_refuses_an_endless_file(option):
    with pytest.raises(ConfigurationError, match=TOO_LARGE):
        await round_trip(**{option: "/dev/zero"})


def test_an_endless_file_of_contexts_is_refused():
    with pytest.raises(ConfigurationError, match=TOO_LARGE):
        read_contexts(Path("/dev/zero"))


@pytest.mark.parametrize("variable", ["VAYLIX_CONFIG", "VAYLIX_PASSWORD_FILE"])
def test_a_server_refuses_an_endless_file_of_settings(variable):
    with pytest.raises(SettingsError, match=TOO_LARGE):
        settings_from_text({}, {variable: "/dev/zero"})


def test_a_pipe_is_read_up_to_the_limit():
    Path("password").write_bytes(b"a long Password 1\n".ljust(LIMIT))
    with subprocess.Popen([program("cat"), "password"], stdout=subprocess.PIPE) as writer:
        settings = settings_from_text({"password_file": f"/dev/fd/{writer.stdout.fileno()}"}, {})
    assert settings.password == "a long Password 1"
