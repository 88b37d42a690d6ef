"""What a container finds again when it is started anew, with other credentials, too."""

import json
import shutil
import struct
import zlib

import pytest
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.kdf.argon2 import Argon2id

from support.processes import FORMAT_3, vaylix
from vaylix_protocol import Set

pytestmark = pytest.mark.long

PASSWORD = "correct horse 1"
# A container without a locale: names of files can hold ASCII only.
BARE = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}


def test_credentials_move_the_administrator_and_leave_all_else(start):
    def restart(**variables):
        assert node.process.stop() == 0
        return start(data=node.data, environment=variables)

    node = start(environment={"VAYLIX_PASSWORD": "one"})
    with node.login("vaylix", "one") as client:
        client.check(f"""
            create user ann password "{PASSWORD}"    => OK
            create role reader                       => OK
            grant permission read on app:* to reader => OK
            grant role reader to ann                 => OK
            set app:1 kept                           => OK
            maintenance on a new disk                => OK
        """)
    node = restart(VAYLIX_PASSWORD="two")
    assert not node.accepts("vaylix", "one")
    with node.login("vaylix", "two") as client:
        assert client.ask(Set(b"k", b"v")).message == "maintenance mode is enabled: a new disk"
        client.check("""
            get app:1       => kept
            set k v         => SRV-033
            maintenance off => OK
            set k v         => OK
        """)
    node = restart(VAYLIX_USER="root", VAYLIX_PASSWORD="three")
    assert not node.accepts("vaylix", "two")
    assert node.accepts("root", "three")
    with node.login("ann") as client:
        assert client.say("get app:1") == "kept"
    # The default credentials change nothing.
    node = restart()
    assert not node.accepts("vaylix", "vaylix")
    assert node.accepts("root", "three")


def test_only_new_credentials_give_the_configured_user_its_password_and_all_rights(start):
    node = start("--user=root", "--password=x")
    with node.connect() as client:
        client.login("root", "x")
        assert client.entries("show users") == {"root": "roles=admin disabled=false"}
        identity = client.entries("info")["replication.node_id"]
        client.check(f"""
            create user ann password "{PASSWORD}"    => OK
            create user vaylix password "{PASSWORD}" => OK
            create role crew                         => OK
            grant role crew to ann                   => OK
            grant role admin to vaylix               => OK
            grant permission read on app:* to admin  => OK
        """)
        roles = client.entries("show roles")
        assert client.say("revoke role admin from root") == "OK"
    # The predecessor stays, since it is no administrator any more; `vaylix` is one, and goes.
    users = {"ann": "roles=admin,crew disabled=false", "root": "roles= disabled=false"}
    for configured, valid, changes in (
        ("y", "y", [f'alter user ann password "{PASSWORD}"']),
        ("y", PASSWORD, ["revoke permission write on * from admin"]),
        ("z", "z", []),
    ):
        assert node.process.stop() == 0
        node = start("--user=ann", f"--password={configured}", data=node.data)
        with node.connect() as client:
            client.login("ann", valid)
            assert (client.entries("show users"), client.entries("show roles")) == (users, roles)
            assert client.entries("info")["replication.node_id"] == identity
            assert all(client.say(line) == "OK" for line in changes)


def store_of_version_1(data, disabled):
    """Make a directory of 0.9 that does not say whether `root` or `carol` is the managed one."""
    path = shutil.copytree(FORMAT_3 / "c_users_roles", data) / "auth.bin"
    facts = json.loads((FORMAT_3 / "c_users_roles.expected.json").read_bytes())
    secret, envelope = facts["keyring"]["active"]["secret"].encode(), path.read_bytes()
    salt, nonce = envelope[22:38], envelope[38:50]
    key = Argon2id(salt=salt, length=32, iterations=2, lanes=1, memory_cost=19456).derive(secret)
    cipher = ChaCha20Poly1305(key)
    store = json.loads(cipher.decrypt(nonce, envelope[58:], b"auth metadata")) | {"version": 1}
    del store["bootstrap_admin"]
    store["users"][disabled]["disabled"] = True
    sealed = cipher.encrypt(nonce, json.dumps(store).encode(), b"auth metadata")
    path.write_bytes(envelope[:50] + struct.pack("<II", len(sealed), zlib.crc32(sealed)) + sealed)


@pytest.mark.parametrize(("disabled", "root_stays"), [("carol", False), ("alice", True)])
def test_the_only_administrator_of_an_old_store_is_retired(start, tmp_path, disabled, root_stays):
    store_of_version_1(tmp_path / "data", disabled)
    assert vaylix("storage", "migrate", "--data-dir", tmp_path / "data").code == 0
    node = start(f"--user={disabled}", "--password=new", data=tmp_path / "data")
    assert node.accepts(disabled, "new")
    assert node.accepts("root", "bootstrap") is root_stays


def test_an_unencodable_file_name_fails_only_its_request(start):
    node = start(environment=BARE)
    with node.login() as client:
        assert (client.say("backup to é.json"), client.say("ping")) == ("SRV-005", "PONG")
    assert node.process.stop() == 0
    assert sum("a request failed: UnicodeEncodeError" in line for line in node.process.lines) == 1
