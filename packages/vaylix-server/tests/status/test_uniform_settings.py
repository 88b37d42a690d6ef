"""INFO reports the settings on which nodes should agree, and reveals no secret."""

from dataclasses import fields

import pytest

import vaylix_protocol as vtp
from vaylix_server.settings import Settings
from vaylix_server.settings.kinds import Agreement
from vaylix_server.status.uniform_settings import uniform_values
from vaylix_server.testing import serve_in_memory

KEY = bytes(range(32))


def reported(key=KEY, **settings):
    return uniform_values(Settings(**settings), key)


@pytest.mark.parametrize("field", fields(Settings), ids=lambda field: field.name)
def test_each_setting_says_whether_nodes_should_agree_and_no_secret_is_shown(field):
    assert "agreement" in field.metadata, "define it with per_node, uniform or uniform_secret"
    assert field.repr or field.metadata["agreement"] is not Agreement.UNIFORM


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ({"memory_quotas": "a*=1KiB:evict, b*=9"}, {"memory_quotas": "b*=9,a*=1024:evict"}),
        ({"listen": "resp=10.0.0.1:6379"}, {"listen": "resp=10.0.0.2:6380"}),
        ({"audit_keys": "b/*, a/*"}, {"audit_keys": "a/*,b/*"}),
        ({"disable_plugins": "a, b"}, {"disable_plugins": "b,a"}),
        ({"ssl": False, "port": 1, "node_id": "a"}, {}),
        ({"write_ack_mode": "replica"}, {}),
        ({"password": "p", "replication_password": "p"}, {"password": "p"}),
    ],
)
def test_equivalent_settings_are_reported_alike(one, other):
    assert reported(**one) == reported(**other)


def test_a_quota_that_evicts_differs_from_one_that_refuses():
    assert reported(memory_quotas="config/*=9:evict") != reported(memory_quotas="config/*=9")


def test_a_fingerprint_cannot_be_computed_without_the_secret_of_the_cluster():
    def digest(**arguments):
        return reported(**arguments)["password"].partition("/")[0]

    assert digest(password="one") != digest(password="two")
    assert digest(password="one") != digest(password="one", key=KEY[::-1])
    assert reported(b"", password="one") == reported(b"", password="two")


async def test_info_has_the_settings_of_the_served_ports_and_hides_the_password(tmp_path):
    settings = Settings(listen="resp=127.0.0.1:0", protocol_options="resp-scripts=off")
    async with serve_in_memory(tmp_path, settings) as server:
        client = await server.login()
        info = dict((await client.ask(vtp.Info())).pairs)
    assert info[b"runtime.password"] == b"hidden"
    assert info[b"runtime.resp_scripts"] == b"off"
    assert int(info[b"runtime.resp_max_value_bytes"]) > int(info[b"runtime.max_value_bytes"])


@pytest.mark.parametrize(("permission", "is_named"), [("monitor", False), ("user_admin", True)])
async def test_info_names_the_administrator_only_to_those_who_may_list_users(
    tmp_path, permission, is_named
):
    password = "Garden-Gate-77"
    commands = [vtp.CreateUser("ann", password), vtp.CreateRole("desk")]
    commands += [vtp.GrantPermission(each, "*", "desk") for each in ("metrics", permission)]
    commands += [vtp.GrantRole("desk", "ann"), vtp.Auth("ann", password)]
    async with serve_in_memory(tmp_path, Settings(user="chief", password="of the chief")) as server:
        client = await server.login()
        for command in commands:
            assert await client.ask(command) == vtp.Ok()
        info = dict((await client.ask(vtp.Info())).pairs)
    assert (b"chief" in info.values()) == is_named
