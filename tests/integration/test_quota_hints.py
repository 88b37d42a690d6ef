"""Library, shell and console name the limit that a request exceeds."""

import pytest

from vaylix_client.blocking import connect
from vaylix_client.errors import QuotaExceededError
from vaylix_client.shell import main
from vaylix_server.settings import Settings
from vaylix_server.testing import ServerProcess
from vaylix_tui.settings import ConsoleSettings
from vaylix_tui.testing import open_console

pytestmark = pytest.mark.medium
DEFAULTS = Settings()


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with ServerProcess(tmp_path_factory.mktemp("data"), "--max-value-bytes=100") as server:
        yield f"vaylix://vaylix:vaylix@127.0.0.1:{server.address[1]}"


def transact(client, count):
    with client.transaction() as transaction:
        for _ in range(count - 1):
            # Unlike that of MULTI, the error of an ATOMIC names its limit itself.
            transaction.ping()


CALLS = {
    "max_key_bytes": lambda client, size: client.set("k" * size, "value"),
    "max_value_bytes": lambda client, size: client.mset({"key": "v" * size}),
    "max_keys_per_batch": lambda client, count: client.mget(*["key"] * count),
    "max_transaction_queue_len": transact,
}


@pytest.mark.parametrize("name", CALLS)
def test_an_error_names_the_default_that_is_exceeded(url, name):
    limit = getattr(DEFAULTS, name)
    hint = f"; {limit + 1} .* --{name.replace('_', '-')} is {limit} by default"
    with connect(url) as client, pytest.raises(QuotaExceededError, match=hint) as raised:
        CALLS[name](client, limit + 1)
    assert str(raised.value).count("--max") == 1
    assert raised.value.message == "request exceeds configured quotas"


def test_an_error_below_the_defaults_names_the_limits_that_apply(url):
    hint = "; --max-key-bytes is below 3, or --max-value-bytes is below 101; "
    with connect(url) as client, pytest.raises(QuotaExceededError, match=hint):
        client.set("key", "v" * 101)


@pytest.mark.parametrize(
    ("script", "hint"),
    [
        ("set key " + "v" * 101, "101 bytes in a value, but --max-value-bytes is 100;"),
        ("multi\nset key " + "v" * 101, "--max-value-bytes is 100;"),
        ("create role " + "é" * 513, "1026 bytes in a key or name, but --max-key-bytes is 1024;"),
        ("multi" + "\nget key" * 128, "--max-transaction-queue-len is 128;"),
    ],
    ids=["value", "queued value", "name", "transaction"],
)
def test_the_shell_names_the_limit_of_the_server(url, tmp_path, capfd, script, hint):
    (file := tmp_path / "script").write_bytes(script.encode())
    with pytest.raises(SystemExit, match="1"):
        main.main(["--url", url, "--fail", "--file", str(file)])
    said = capfd.readouterr().err
    assert hint in said
    assert said.count("--max") == 1


async def test_the_console_names_the_limit_of_the_server(url):
    settings = ConsoleSettings(name="here", addresses=(url.rpartition("@")[2],))
    async with open_console(settings, size=(200, 30)) as driver:
        await driver.see("One node, ready")
        driver.console.run_line("get " + "k" * 1025)
        await driver.see("1025 bytes in a key or name, but --max-key-bytes is 1024")
