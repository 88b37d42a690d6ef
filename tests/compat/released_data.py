"""Unpacks recorded data, and compares a server with the `contents.json` beside it."""

import json
import tarfile
from dataclasses import replace
from pathlib import Path

import vaylix_protocol as vtp
from compat.record import extract
from compat.write_data import MAINTENANCE_REASON, ONCE_REQUESTS
from vaylix_protocol.hashes import KIND, decode_hash
from vaylix_server import Settings
from vaylix_server.testing import MemoryServer, WireClient, serve_in_memory

RELEASES = Path(__file__).parent / "releases"
# Keys were written to expire in a century.
TTL_SECONDS_MIN = 50 * 365 * 24 * 3600
# Other connections get no value of a hash.
ORDERED_FIELDS_MAX = 128
WITH_KINDS = vtp.ConnectionSettings(capabilities=vtp.Capabilities.ALL | vtp.Capabilities.KINDS)


def archives(*parts: str) -> dict[str, Path]:
    """Return these parts of all records that `write_data.py` has made, by their ids in tests."""
    found = {
        f"{contents.parent.name}-{part}": archive
        for contents in sorted(RELEASES.glob("*/contents.json"))
        for part in parts
        if (archive := contents.with_name(f"{part}.tar.xz")).exists()
    }
    assert found, parts
    return found


def unpack(archive: Path, target: Path) -> None:
    with tarfile.open(archive) as packed:
        extract(packed, target)


async def admin_of(server: MemoryServer, password: str | None = None) -> WireClient:
    """Return a client of the administrator that can read hashes, as `Contents` needs it."""
    client = await server.handshake(WITH_KINDS)
    assert await client.ask(vtp.Auth("vaylix", password or server.settings.password)) == vtp.Ok()
    return client


def decode_fields(fields: dict[str, str]) -> dict[bytes, bytes]:
    return {bytes.fromhex(name): bytes.fromhex(value) for name, value in fields.items()}


def _read_revisions(archive: Path, name: str) -> dict:
    with tarfile.open(archive) as packed:
        if name not in packed.getnames():
            return {"keys": {}, "once": {}}
        return json.load(packed.extractfile(name))


class Contents:
    """What the release that wrote an archive had in it."""

    def __init__(self, archive: Path, revisions: str = "revisions.json") -> None:
        recorded = json.loads(archive.with_name("contents.json").read_bytes())
        self._keys = {key.encode(): entry for key, entry in recorded["keys"].items()}
        self._answers = recorded["answers"]
        self.values, self.hashes = {}, {}
        for key, entry in self._keys.items():
            if "fields" in entry:
                self.hashes[key] = decode_fields(entry["fields"])
            else:
                self.values[key] = bytes.fromhex(entry["value"])
        timed = _read_revisions(archive, revisions)
        self._once = {key.encode(): outcome for key, outcome in timed["once"].items()}
        self.values |= {key: bytes.fromhex(each["record"]) for key, each in self._once.items()}
        # Keys from before there were revisions have 1.
        self.revisions = {key: timed["keys"].get(key.decode(), 1) for key in self._keys}
        self._expires_at_ms = timed.get("expires_at_ms")
        self.passwords = recorded["passwords"]
        self.admin_password = self.passwords["vaylix"]

    async def check_keys(self, client: WireClient) -> None:
        """Compare values and expiry."""
        await self._check_hashes(client)
        for key, entry in self._keys.items():
            if key not in self.hashes:
                assert await client.ask(vtp.Get(key)) == vtp.Value(self.values[key]), key
            ttl = (await client.ask(vtp.Ttl(key))).value
            assert ttl > TTL_SECONDS_MIN if entry["expires"] else ttl == -1, (key, ttl)

    async def check_no_other_keys(self, client: WireClient) -> None:
        assert dict((await client.ask(vtp.List())).pairs) == self.values
        # LIST leaves hashes out.
        page = await client.ask(vtp.Scan(0, None, 1000))
        assert (page.cursor, set(page.keys)) == (0, {*self.values, *self.hashes})
        await self._check_hashes(client)

    async def _check_hashes(self, client: WireClient) -> None:
        for key, fields in self.hashes.items():
            (item,) = (await client.ask(vtp.Read((key,)))).items
            assert item.kind == KIND, key
            found = decode_hash(item.value)
            assert found == fields, key
            # A larger hash has the order of its pages, which an import divides anew.
            assert len(fields) > ORDERED_FIELDS_MAX or list(found) == list(fields), key

    async def check_exact_expiry(self, client: WireClient) -> None:
        """Records before 097d748 lack these times."""
        items = (await client.ask(vtp.Read(tuple(self._keys)))).items
        assert {item.key.decode(): item.expires_at_ms for item in items} == self._expires_at_ms

    async def check_revisions(self, client: WireClient) -> None:
        items = (await client.ask(vtp.Read(tuple(self._keys)))).items
        assert {item.key: item.revision for item in items} == self.revisions

    async def check_once_records(self, client: WireClient) -> None:
        """A repeated request gets its recorded outcome."""
        for key, outcome in self._once.items():
            reply = await client.ask(ONCE_REQUESTS[key])
            found = (reply.is_repeat, reply.revision, reply.results[0].value)
            assert found == (True, outcome["revision"], outcome["sum"]), key

    async def check_versions(self, client: WireClient) -> None:
        """Write each value again on the condition of its version, so this works once."""
        for key, entry in self._keys.items():
            (stored,) = (await client.ask(vtp.Read((key,)))).items
            value = self.values.get(key, b"")
            write = vtp.Set(key, value, keep_ttl=True, if_version=entry["version"])
            assert await client.ask(write) == vtp.Bool(value=True), key
            if key in self.hashes:
                write = vtp.SetTyped(key, stored.value, KIND, None)
                assert await client.ask(write) == vtp.Ok(), key
            (item,) = (await client.ask(vtp.Read((key,)))).items
            assert item.revision > self.revisions[key], key

    async def check_access(self, client: WireClient) -> None:
        """Compare users, roles and grants."""
        for query, answer in self._answers.items():
            reply = await client.ask(vtp.parse_command(query))
            assert {name.decode(): text.decode() for name, text in reply.pairs} == answer, query


async def check_shared_tables(archive: Path, root: Path, settings: Settings) -> None:
    """Check tables with shared users. `root` has the archive, and `settings` name the database."""
    contents, new_password = Contents(archive), "changed-after-the-upgrade-4"
    if (key_file := root / "engine.key").exists():
        settings = replace(settings, data_engine_key_file=key_file)
    # A server with an empty directory and the default password knows only the database.
    async with serve_in_memory(root / "new", settings) as server:
        anonymous = await server.handshake()
        assert isinstance(await anonymous.ask(vtp.Auth("vaylix", "vaylix")), vtp.ErrorReply)
        client = await admin_of(server, contents.admin_password)
        await contents.check_keys(client)
        await contents.check_exact_expiry(client)
        await contents.check_revisions(client)
        await contents.check_access(client)
        assert MAINTENANCE_REASON in (await client.ask(vtp.Set(b"refused", b""))).message
        assert await client.ask(vtp.ClusterMaintenanceOff()) == vtp.Ok()
        await contents.check_once_records(client)
        await contents.check_versions(client)
        for user, may_write in (("ann", False), ("žofie", True)):
            other = await server.login(user, contents.passwords[user])
            assert await other.ask(vtp.Get(b"app:text")) == vtp.Value(contents.values[b"app:text"])
            assert (await other.ask(vtp.Set(b"app:other", b"")) == vtp.Ok()) == may_write
        assert await client.ask(vtp.AlterUserPassword("vaylix", new_password)) == vtp.Ok()
    # The marker in the recorded directory shows that its configured password is not a new one.
    recorded = replace(settings, share_users=True, password=contents.admin_password)
    async with serve_in_memory(root, recorded) as server:
        await contents.check_keys(await admin_of(server, new_password))
