"""Server, client and node treat files of settings, secrets and certificates alike."""

# ruff: noqa: ASYNC240 - the files are small

import subprocess
from dataclasses import replace
from pathlib import Path

import pytest
import trustme

from support.resp_process import program
from vaylix_client import ConfigurationError, ConnectError, aio
from vaylix_client._base.secret_files import secret_in
from vaylix_client.contexts import read_contexts
from vaylix_server.app.server import compose
from vaylix_server.audit.key import signing_key
from vaylix_server.backups.continuous.names import BackupKey, read_key
from vaylix_server.errors import SettingsError, StartupError
from vaylix_server.settings import Settings, read_configuration, settings_from_text
from vaylix_storage import FileKeyProvider, RealVfs

LIMIT = 16 * 1024 * 1024
TOO_LARGE = "/dev/zero is larger than 16 MiB"
ENCODINGS = ["utf-8", "utf-8-sig", "utf-16"]
FLAWS = {
    "joined": (lambda pem: pem.replace(b"-----\n-----", b"-" * 10), r"line \d+.* add a line break"),
    "joined to text": (lambda pem: pem.replace(b"-\n-", b"-CN=ca\n-"), "add a line break"),
    "marks": (lambda pem: pem.replace(b"-\n-", b"-\n\xef\xbb\xbf-"), "byte order mark in line"),
    "UTF-16": (lambda pem: pem.decode().encode("utf-16"), "byte order mark in line 1;"),
}


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    """Write PEM files into the working directory."""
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
        Path(name).write_bytes(b"\n".join(blob.bytes().strip() for blob in blobs))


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


@pytest.mark.parametrize("flaw", FLAWS)
async def test_a_pem_file_that_openssl_would_misread_is_refused_with_the_cause(flaw):
    spoil, cause = FLAWS[flaw]
    for name, flag, option in (
        ("cert", "tls_cert", "client_cert"),
        ("key", "tls_key", "client_key"),
        ("ca", "tls_client_ca", "ca_cert"),
    ):
        Path("flawed").write_bytes(spoil(Path(name).read_bytes()))
        with pytest.raises(StartupError, match=f"flawed .*{cause}"):
            await round_trip({flag: "flawed"})
        with pytest.raises(ConfigurationError, match=f"flawed .*{cause}"):
            await round_trip(**{option: "flawed"})


@pytest.mark.parametrize("text", [b"", b"subject=CN=ca\n"])
async def test_pem_files_may_have_a_byte_order_mark_crlf_and_text_between_their_blocks(text):
    for file in map(Path, ("cert", "key", "ca")):
        pem = file.read_bytes().replace(b"-----BEGIN", text + b"-----BEGIN")
        file.write_bytes(b"\xef\xbb\xbf" + pem.replace(b"\n", b"\r\n"))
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
    with pytest.raises(ConfigurationError, match="/dev/zero is larger than 1 MiB"):
        read_contexts(Path("/dev/zero"))


@pytest.mark.parametrize("variable", ["VAYLIX_CONFIG", "VAYLIX_PASSWORD_FILE"])
def test_a_server_refuses_an_endless_file_of_settings(variable):
    with pytest.raises(SettingsError, match=r"/dev/zero is larger than 16? MiB"):
        settings_from_text({}, {variable: "/dev/zero"})


def test_a_pipe_is_read_up_to_the_limit():
    Path("password").write_bytes(b"a long Password 1\n".ljust(LIMIT))
    with subprocess.Popen([program("cat"), "password"], stdout=subprocess.PIPE) as writer:
        settings = settings_from_text({"password_file": f"/dev/fd/{writer.stdout.fileno()}"}, {})
    assert settings.password == "a long Password 1"


@pytest.mark.parametrize("encoding", ENCODINGS)
@pytest.mark.parametrize("password", ["Meadow 42", '"Meadow"', "Mea\rdow", "Wiesé"])
def test_server_and_client_read_the_same_password(password, encoding):
    Path("password").write_bytes(f"{password}\r\r\nmore".encode(encoding))
    assert settings_from_text({"password_file": "password"}, {}).password == password
    assert secret_in("password") == password


def test_a_password_with_white_space_is_refused_in_a_file_and_kept_in_a_variable():
    Path("password").write_text("Meadow-42 \n")
    with pytest.raises(SettingsError, match="give the password itself"):
        settings_from_text({"password_file": "password"}, {})
    with pytest.raises(ConfigurationError, match="give the password itself"):
        secret_in("password")
    assert settings_from_text({}, {"VAYLIX_PASSWORD": "Meadow-42 "}).password == "Meadow-42 "


@pytest.mark.parametrize("encoding", ENCODINGS)
@pytest.mark.parametrize("text", ["ab" * 32, "\r\n " + "AB" * 32 + " \r\n", "abab " * 16])
def test_storage_audit_log_and_backup_read_the_same_key(text, encoding):
    key, saved, clean = b"\xab" * 32, Path("saved"), Path("clean")
    saved.write_bytes(text.encode(encoding))
    clean.write_text(key.hex())
    wrapped = FileKeyProvider(clean, vfs=RealVfs()).wrap(b"storage key", b"")
    assert FileKeyProvider(saved, vfs=RealVfs()).unwrap(wrapped, b"") == b"storage key"
    assert signing_key(saved) == key
    assert read_key(saved).sign("name") == BackupKey(key).sign("name")


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("storage.key", "no key"),
        ("storage.key", "ab" * 32),
        ("storage.key", None),
        ("audit.key", ""),
    ],
)
async def test_the_check_of_the_settings_refuses_the_key_file_that_a_start_refuses(name, content):
    settings, file = Settings(port=0, data_dir=Path("data")), Path("data", name)
    async with compose(settings):
        assert await compose(settings).check() == []
    file.unlink()
    if content is not None:
        file.write_text(content)
    with pytest.raises(StartupError, match=name) as checked:
        await compose(settings).check()
    with pytest.raises(StartupError, match=name) as started:
        await compose(settings).start()
    assert checked.value.code == started.value.code
    assert file.exists() is (content is not None)


async def test_the_check_before_a_first_start_creates_no_key_and_refuses_a_malformed_one():
    settings = Settings(data_dir=Path("data"), key_file=Path("new.key"))
    assert await compose(settings).check() == []
    assert not Path("new.key").exists()
    with pytest.raises(StartupError, match="does not hold 64 hexadecimal digits"):
        await compose(replace(settings, key_file=Path("key"))).check()


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        pytest.param("a = " + "[" * 100_000, "nests its values too deeply", id="arrays"),
        pytest.param("a = " + "{a = " * 100_000, "nests its values too deeply", id="tables"),
        pytest.param("\nport = " + "9" * 100_000, r"1000 digits \(line 2\)", id="decimal"),
        pytest.param("port = 0x" + "f" * 100_000, "1000 digits", id="hexadecimal"),
        pytest.param("a." * 100_000 + "a = 1", "more than 16 dots", id="key"),
        pytest.param("[" + "'a' . \"\".b." * 50_000 + "a]", "more than 16 dots", id="header"),
    ],
)
def test_an_excessive_configuration_file_is_refused_with_the_cause(text, cause):
    Path("file.toml").write_text(text)
    with pytest.raises(SettingsError, match=cause):
        settings_from_text({}, {"VAYLIX_CONFIG": "file.toml"})
    with pytest.raises(ConfigurationError, match=cause):
        read_contexts(Path("file.toml"))


def test_a_deep_table_in_place_of_a_text_is_refused():
    Path("file.toml").write_text(
        f"disable-plugins = {'{a.a.a.a.a.a.a.a.a = ' * 150}1{'}' * 150}\nx = 1"
    )
    with pytest.raises(SettingsError, match="must be a quoted string"):
        read_configuration({}, {}, "file.toml", declared=lambda _disabled: {})
