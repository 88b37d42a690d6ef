"""Users, roles and grants: who may do what, and what changes at once."""

import pytest

from vaylix_protocol import MGet
from vaylix_protocol.grammar import parse_command

PASSWORD = "correct horse 1"


def test_changes_of_users_and_their_refusals(admin):
    admin.check("""
        create user ann password "short 1"          => SRV-032
        create user ann password "no digit in here" => SRV-032
        create user ann password "123456789012"     => SRV-032
        create user ann password "correct horse 1"  => OK
        create user ann password "correct horse 1"  => SRV-019
        alter user ann password "short"             => SRV-032
        alter user eve password "correct horse 1"   => SRV-020
        alter user ann password "another horse 2"   => OK
        drop user eve                               => SRV-020
        drop user vaylix                            => SRV-024
        revoke role admin from vaylix               => SRV-024
        drop user ann                               => OK
        drop user ann                               => SRV-020
    """)


def test_changes_of_roles_and_their_refusals(admin, user):
    admin.check(f"""
        create role reader                            => OK
        create role reader                            => SRV-021
        grant role writer to {user}                   => SRV-022
        grant role reader to nobody                   => SRV-020
        grant role reader to {user}                   => OK
        grant role reader to {user}                   => OK
        revoke role reader from nobody                => SRV-020
        revoke role nothing from {user}               => SRV-040
        grant permission fly to reader                => SRV-018
        grant permission read to writer               => SRV-022
        grant permission READ on app:* to reader      => OK
        grant permission read on app:* to reader      => OK
        revoke permission fly from reader             => SRV-018
        revoke permission read from writer            => SRV-022
        revoke permission read on other:* from reader => OK
        revoke permission admin from admin            => SRV-023
        drop role admin                               => SRV-023
        drop role writer                              => SRV-022
        show grants for role reader                   => role.reader.grant.000=read on app:*
        revoke permission read on app:* from reader   => OK
        show grants for role reader                   =>
        drop role reader                              => OK
        show grants for role reader                   => SRV-022
        show grants for user {user}                   => user.{user}.roles={user}
        show grants for user nobody                   => SRV-020
    """)


@pytest.mark.medium
def test_what_is_shown_of_users_and_roles(admin, node, user):
    assert admin.entries("show users")[user] == f"roles={user} disabled=false"
    assert admin.entries("show roles")["admin"] == (
        "admin on *,backup on *,clear on *,metrics on *,read on *,restore on *,role_admin on *,"
        "snapshot on *,user_admin on *,write on *"
    )
    assert admin.entries("whoami") == {
        "username": "vaylix",
        "permissions": "read,write,admin,backup,restore,metrics,snapshot,clear,"
        "user_admin,role_admin",
    }
    admin.check(f"""
        grant permission metrics to {user}          => OK
        grant permission read on app:* to {user}    => OK
    """)
    with node.login(user) as client:
        # Only what is held on all keys.
        assert client.entries("whoami") == {"username": user, "permissions": "metrics"}
        grants = [f"role={user} metrics on *", f"role={user} read on app:*"]
        assert list(client.entries("show grants").values()) == [*grants, user]


def test_grants_are_listed_by_role_and_text(admin, user):
    admin.check(f"""
        create role a                             => OK
        grant role a to {user}                    => OK
        grant permission write on app:* to a      => OK
        grant permission read to a                => OK
        grant permission clear to {user}          => OK
        revoke permission write from a            => SRV-040
    """)
    assert list(admin.entries(f"show grants for user {user}").items()) == [
        (f"user.{user}.grant.000", "role=a read on *"),
        (f"user.{user}.grant.001", "role=a write on app:*"),
        (f"user.{user}.grant.002", f"role={user} clear on *"),
        (f"user.{user}.roles", f"a,{user}"),
    ]
    assert admin.entries("show grants for role a") == {
        "role.a.grant.000": "read on *",
        "role.a.grant.001": "write on app:*",
    }
    roles = admin.entries("show roles")
    assert (list(roles), roles["a"]) == (sorted(roles), "read on *,write on app:*")
    assert admin.entries("show users")[user] == f"roles=a,{user} disabled=false"
    assert admin.say("drop role a") == "OK"


def test_names_are_taken_as_they_are_and_sorted_by_code_point(admin):
    names = ["Zo\u00eb", "zoe\u0308", "zo\u00eb"]
    for name in reversed(names):
        # Twelve bytes.
        assert admin.say(f"create user {name} password éééééa1") == "OK"
    shown = [pair for pair in admin.entries("show users").items() if pair[0] in names]
    assert shown == [(name, "roles= disabled=false") for name in names]
    assert [admin.say(f"drop user {name}") for name in names] == ["OK"] * 3


def test_the_first_refusal_of_a_change_names_its_reason(admin):
    weak = (
        "password does not satisfy the configured policy: "
        "it needs at least 12 bytes, with an ASCII letter and a digit"
    )
    for line, message in {
        "create user vaylix password elevenbyte1": weak,
        "alter user nobody password éééééé1": weak,
        "alter user nobody password abcdefghijk\u0663": weak,
        f'create user vaylix password "{PASSWORD}"': "user already exists: vaylix",
        "drop user nobody": "user not found: nobody",
        "drop user vaylix": "cannot remove the last admin user",
        "create role admin": "role already exists: admin",
        "drop role admin": "role is protected: admin",
        "grant role nothing to nobody": "role not found: nothing",
        "grant permission Fly to nothing": "unknown permission: Fly",
        "revoke permission Fly from nothing": "unknown permission: Fly",
    }.items():
        assert admin.ask(parse_command(line)).message == message, line


def test_who_manages_roles_can_become_an_administrator_and_drop_itself(admin, node, user):
    admin.say(f"grant permission role_admin to {user}")
    with node.login(user) as client:
        client.check(f"""
            revoke role admin from {user}      => OK
            grant role admin to {user}         => OK
            revoke role admin from {user}      => OK
            drop user {user}                   => SRV-017
            grant role admin to {user}         => OK
            revoke permission clear from admin => OK
            grant permission clear to admin    => OK
            drop user {user}                   => OK
            show grants                        => SRV-007
        """)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("pattern", "inside", "outside"),
    [
        ("app:*", ["app:", "app:1"], ["app", "xapp:1"]),
        ("exact", ["exact"], ["exact1", "exac"]),
        ("ab*ba", ["abba", "ab-ba"], ["aba", "ab"]),
        ("a*b*", ["ab*", "a-b*"], ["ab-"]),
        ("q?", ["q?"], ["qa"]),
        ("q[ab]", ["q[ab]"], ["qa"]),
    ],
)
def test_keys_are_matched_by_the_pattern_of_a_grant(admin, node, user, pattern, inside, outside):
    admin.say(f'grant permission write on "{pattern}" to {user}')
    with node.login(user) as client:
        assert [client.say(f"set {key} 1") for key in inside] == ["OK"] * len(inside)
        assert [client.say(f"set {key} 1") for key in outside] == ["SRV-017"] * len(outside)
        assert client.say(f"mset {inside[0]} 1 {outside[0]} 2") == "SRV-017"
        assert client.say(f"rename {inside[0]} {outside[0]}") == "SRV-017"


def test_no_write_reveals_the_value_without_read_permission(admin, node, user):
    admin.say(f"grant permission write on app:* to {user}")
    with node.login(user) as client:
        client.check("""
            set app:leak secret => OK
            get app:leak        => SRV-017
            getex app:leak      => SRV-017
            set app:leak x get  => SRV-017
            getdel app:leak     => SRV-017
            del app:leak        => 1
        """)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("granted", "inside", "outside"),
    [("app:*", "app:* app:1 app:1*", "ap* *"), ("a**", "a ab*", "b"), ("a*z", "a*z", "az ab*z")],
)
def test_a_scan_needs_a_grant_that_covers_its_pattern(admin, node, user, granted, inside, outside):
    admin.say(f"grant permission read on {granted} to {user}")
    with node.login(user) as client:
        for pattern in inside.split():
            assert client.say(f"scan 0 match {pattern}").startswith("cursor=")
        assert {client.say(f"scan 0 match {pattern}") for pattern in outside.split()} == {"SRV-017"}
        assert client.say("scan 0") == "SRV-017"
        # No keys at all need the permission on all of them.
        assert client.ask(MGet(())).code == "SRV-017"


@pytest.mark.medium
def test_a_change_counts_at_once_for_sessions_that_are_open(admin, node, user):
    with node.login(user) as client:
        assert client.say("set k 1") == "SRV-017"
        admin.say(f"grant permission write to {user}")
        assert client.say("set k 1") == "OK"
        assert admin.say(f"drop role {user}") == "OK"
        assert client.say("set k 1") == "SRV-017"
        assert admin.say(f'alter user {user} password "another horse 2"') == "OK"
        assert client.say("whoami") == "SRV-007"
        assert client.say(f'auth {user} "{PASSWORD}"') == "SRV-008"
        assert client.say(f'auth {user} "another horse 2"') == "OK"
        assert admin.say(f"drop user {user}") == "OK"
        assert client.say("whoami") == "SRV-007"
        assert client.say("ping") == "PONG"


def test_a_later_user_of_the_same_name_is_somebody_else(admin, node, user):
    with node.login(user) as client:
        admin.check(f"""
            grant permission read to {user}             => OK
            drop user {user}                            => OK
            create user {user} password "{PASSWORD}"    => OK
            grant role {user} to {user}                 => OK
        """)
        assert client.say("get k") == "SRV-007"
        assert client.say("whoami") == "SRV-007"
