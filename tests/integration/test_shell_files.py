"""Scripts of the shell at a real server: users in a file, and transactions that are cut short."""

import asyncio
import io
import time

import pytest
from click.testing import CliRunner

import vaylix_client
from vaylix_client.errors import AlreadyExistsError, PasswordPolicyError
from vaylix_client.shell import main
from vaylix_server import Settings, compose
from vaylix_server.testing import free_ports

pytestmark = pytest.mark.medium

PASSWORD = "Meadow-House-42"


class SlowPipe(io.RawIOBase):
    """Gives its parts one by one; a number is a pause in seconds."""

    def __init__(self, *parts):
        self._parts = iter(parts)

    def readable(self):
        return True

    def readinto(self, buffer):
        for part in self._parts:
            if isinstance(part, bytes):
                buffer[: len(part)] = part
                return len(part)
            time.sleep(part)
        return 0


def settings_of(directory, **options):
    return Settings(data_dir=directory / "data", port=free_ports(1)[0], **options)


def url_of(settings):
    return f"vaylix://{settings.user}:{settings.password}@127.0.0.1:{settings.port}"


async def shell(settings, *arguments, pipe=None):
    words = ["--url", url_of(settings), "--quiet", *map(str, arguments)]
    return await asyncio.to_thread(CliRunner().invoke, main, words, pipe)


async def test_the_lines_about_users_can_be_repeated(tmp_path):
    lines = [
        "create role shop IF NOT EXISTS",
        "create user jobs with certificate if not exists",
        f"create user web password {PASSWORD} if not exists",
        f"alter user web password {PASSWORD}",
        "grant permission metrics to shop",
        "revoke permission write on shop/* from shop",
        "revoke role shop from jobs",
    ]
    settings = settings_of(tmp_path)
    async with compose(settings):
        result = await shell(settings, "--fail", pipe="\n".join(lines * 2))
    assert (result.exit_code, result.stdout) == (0, "OK\n" * 14)


async def test_only_a_taken_name_is_accepted_and_only_on_request(tmp_path):
    settings = settings_of(tmp_path)
    async with compose(settings), await vaylix_client.connect(url_of(settings)) as admin:
        for password in (PASSWORD, "Garden-Gate-77"):
            await admin.create_role("shop", exist_ok=True)
            await admin.create_user("web", password, exist_ok=True)
        with pytest.raises(AlreadyExistsError):
            await admin.create_role("shop")
        with pytest.raises(AlreadyExistsError):
            await admin.create_user("web", PASSWORD)
        with pytest.raises(PasswordPolicyError):
            await admin.create_user("ann", "weak", exist_ok=True)
        for line in ("create role shop", "create user ann password weak if not exists"):
            assert (await shell(settings, *line.split())).exit_code == 1
        await admin.auth("web", PASSWORD)


async def test_no_line_of_an_expired_transaction_is_applied(tmp_path):
    settings = settings_of(tmp_path, transaction_max_seconds=1)
    pipe = SlowPipe(b"multi\nset a 1\n", 1.2, b"set b 1\nset c 1\nexec\nmget a b c\n")
    async with compose(settings):
        result = await shell(settings, pipe=io.BufferedReader(pipe))
    assert result.stdout.endswith("line 3 was refused; nothing was changed\n(nil), (nil), (nil)\n")


async def test_a_queue_whose_discard_is_refused_is_never_applied(tmp_path):
    settings = settings_of(tmp_path, requests_per_second=2, request_burst=6)
    queued = b"multi\n" + b"set a 1\n" * 50 + b"exec\n"
    pipe = SlowPipe(queued, 2, b"set b 1\nexec\nmget a b\n")
    async with compose(settings):
        result = await shell(settings, pipe=io.BufferedReader(pipe))
    assert "QUEUED" in result.stdout
    assert result.stdout.endswith("(nil), 1\n")
