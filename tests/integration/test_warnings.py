"""Shell and console warn when the OK of an administrative command would mislead."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from click.testing import CliRunner

from support.local_cluster import LocalCluster
from support.logins import Issuer
from vaylix_client.shell import main
from vaylix_protocol import GrantRole
from vaylix_server import Settings, compose
from vaylix_server.testing import free_ports
from vaylix_tui.settings import ConsoleSettings
from vaylix_tui.testing import open_console

pytestmark = pytest.mark.medium

PASSWORD = "Meadow-House-42"
SHOP = (
    "create role shop",
    "grant permission write on shop/* to shop",
    f"create user web password {PASSWORD}",
    "grant role shop to web",
)


async def warnings_of(settings, *lines, login=None):
    """Run a script whose lines all succeed, and return its warnings."""
    url = f"vaylix://{login or f'{settings.user}:{settings.password}'}@127.0.0.1:{settings.port}"
    arguments = ["--url", url, "--quiet", "--fail"]
    result = await asyncio.to_thread(CliRunner().invoke, main, arguments, "\n".join(lines))
    assert (result.exit_code, result.stdout) == (0, "OK\n" * len(lines)), result.output
    return "\n".join(line for line in result.stderr.splitlines() if line.startswith("warning: "))


@asynccontextmanager
async def shop(directory, **options):
    settings = Settings(data_dir=directory, port=free_ports(1)[0], **options)
    async with compose(settings):
        assert await warnings_of(settings, *SHOP) == ""
        yield settings


def console_of(settings):
    addresses = (f"127.0.0.1:{settings.port}",)
    login = {"user": settings.user, "password": settings.password}
    console = ConsoleSettings(name="here", addresses=addresses, **login)
    return open_console(console, size=(200, 30))


async def enter(driver, line, consent=None):
    await driver.press("colon")
    await driver.write(line)
    await driver.press("enter")
    if consent is not None:
        await driver.see("confirm")
        await driver.press(*("y",) if "y  confirm" in driver.screen else (*consent, "enter"))


async def test_the_shell_warns_of_each_misleading_ok_and_of_no_other(tmp_path):
    script = [
        ("revoke permission write on shpo/* from shop", "shpo/*; it still has write on shop/*"),
        ("revoke role admin from web", "has no role admin; it still has shop"),
        ("grant permission write on shop/a to shop", ""),
        ("revoke permission write on shop/a from shop", "but the role shop still has write on"),
        ("revoke permission WRITE on shop/* from shop", ""),
        ("grant permission monitor to shop", ""),
        ("revoke permission monitor from shop", ""),
        ("revoke role shop from web", ""),
        ("grant permission read on */a/* to shop", "only the first *"),
        ("grant permission read on shop/ to shop", "only the key shop/; shop/* covers"),
        ("grant permission read on shop: to shop", "only the key shop:; shop:* covers"),
        ("grant permission read on */ to shop", ""),
        (f"alter user web password {PASSWORD};", "the ; at the end is part of the password"),
        (f"create user ann password {PASSWORD};", "the ; at the end is part of the password"),
        (f"alter user web password {PASSWORD}", ""),
        ("pause replication", "standalone"),
        ("maintenance on ticket #42", ""),
        ("cluster maintenance off", '"maintenance off" ends it'),
        ("cluster maintenance on", ""),
        ("maintenance off", '"cluster maintenance off" ends it'),
        ("cluster maintenance off", ""),
    ]
    async with shop(tmp_path) as settings:
        for line, expected in script:
            warning = await warnings_of(settings, line)
            assert expected in warning if expected else not warning, line
            assert PASSWORD not in warning


async def test_a_warning_lists_at_most_ten_grants(tmp_path):
    grants = [f"grant permission read on {number} to shop" for number in range(11)]
    async with shop(tmp_path) as settings:
        warning = await warnings_of(settings, *grants, "revoke permission read on x from shop")
    assert warning.endswith("read on 8 and 2 more")


async def test_a_check_causes_no_denial_and_no_failed_login(tmp_path):
    typo = "revoke role admin from web"
    async with shop(tmp_path) as settings:
        await warnings_of(settings, "grant permission role_admin to shop")
        assert await warnings_of(settings, typo, login=f"web:{PASSWORD}") == ""
        warning = await warnings_of(settings, f"alter user vaylix password {PASSWORD}", typo)
        assert warning.startswith("warning: line 2: nothing was revoked")
    assert "SRV-0" not in (tmp_path / "audit.log").read_text()


async def test_a_check_logs_in_with_the_certificate_or_token_of_the_session(tmp_path):
    issuer = Issuer(tmp_path)
    (tmp_path / "token").write_text(issuer.token())
    async with issuer.serve() as server:
        for user, option in ("web", ""), ("pod", f"&token_file={tmp_path}/token"):
            await server.change(GrantRole("admin", user))
            file = issuer.certificate(user)
            url = f"vaylix://127.0.0.1:{server.port('vtp2')}?ssl=true&ca_cert={issuer.ca}"
            url += f"&client_cert={file}&client_key={file}{option}"
            arguments = ["--url", url, "revoke", "role", "admin", "from", "ann"]
            result = await asyncio.to_thread(CliRunner().invoke, main, arguments)
            assert "warning: nothing was revoked" in result.stderr
    assert {login["result"] for login in server.audited_logins()} == {"ok"}


async def test_checks_do_not_use_up_the_rate_limit_of_a_script(tmp_path):
    async with shop(tmp_path, requests_per_second=1, request_burst=8) as settings:
        warnings = await warnings_of(settings, *["revoke role admin from web"] * 6)
    assert warnings.count("nothing was revoked") == 6


async def test_checks_of_dumps_do_not_use_up_the_rate_limit_of_a_script(tmp_path):
    lines = [f"backup to {number}.json" for number in range(6)]
    async with shop(tmp_path, requests_per_second=1, request_burst=8) as settings:
        assert await warnings_of(settings, *lines) == ""


@pytest.mark.long
async def test_the_console_has_the_same_warnings_and_recalls_no_password(tmp_path):
    async with shop(tmp_path) as settings, console_of(settings) as driver:
        await driver.see("One node, ready")
        await enter(driver, "revoke permission write on shpo/* from shop", "shop")
        await driver.see("it still has write on shop/*")
        assert "done" not in driver.screen
        await enter(driver, "del old # mode")
        await driver.see("would be operands, not a comment")
        await enter(driver, "create role shop if not exists", "shop")
        await driver.see("the role shop exists already, and is unchanged")
        await enter(driver, "atuh web hunter2")
        await driver.press("colon", "up")
        await driver.see(":create role shop if not exists")
        assert "hunter2" not in driver.screen


async def test_commands_for_the_wrong_node_get_a_warning_and_a_true_log(tmp_path):
    async with LocalCluster(tmp_path) as cluster:
        leader, follower, _ = await cluster.roles()
        assert "nothing was paused" in await warnings_of(leader.settings, "pause replication")
        assert "nothing was resumed" in await warnings_of(follower.settings, "resume replication")
        assert await warnings_of(follower.settings, "pause replication", "resume replication") == ""
        assert await warnings_of(leader.settings, f"cluster remove {follower.name}") == ""
        await leader.wait_for_line(f"{follower.name} is removed")


async def test_a_check_logs_in_with_the_password_that_its_user_has_just_set(tmp_path):
    async def alter(user, password):
        driver.console.operations.run_line(f"alter user {user} password {password}")
        await driver.see("to confirm")
        await driver.press(*user, "enter")

    async with shop(tmp_path, user="root", password="leaked") as settings:
        assert await warnings_of(settings, f"alter user web password {PASSWORD}") == ""
        async with console_of(settings) as driver:
            await driver.see("One node, ready")
            await alter("root", "Garden-Gate-77")
            await driver.see("done")
            await alter("web", f"{PASSWORD};")
            await driver.see("the ; at the end is part of the password")
    assert "SRV-0" not in (tmp_path / "audit.log").read_text()
