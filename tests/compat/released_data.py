"""Unpacks recorded data, and compares a server with the `contents.json` beside it."""

import json
import tarfile
from pathlib import Path

import vaylix_protocol as vtp
from compat.write_data import ONCE_REQUESTS
from vaylix_server.testing import WireClient

RELEASES = Path(__file__).parent / "releases"
# Keys were written to expire in a century.
TTL_SECONDS_MIN = 50 * 365 * 24 * 3600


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
        packed.extractall(target, filter="data")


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
        self.values = {key: bytes.fromhex(entry["value"]) for key, entry in self._keys.items()}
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
        for key, entry in self._keys.items():
            assert await client.ask(vtp.Get(key)) == vtp.Value(self.values[key]), key
            ttl = (await client.ask(vtp.Ttl(key))).value
            assert ttl > TTL_SECONDS_MIN if entry["expires"] else ttl == -1, (key, ttl)

    async def check_no_other_keys(self, client: WireClient) -> None:
        assert dict((await client.ask(vtp.List())).pairs) == self.values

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
            write = vtp.Set(key, self.values[key], keep_ttl=True, if_version=entry["version"])
            assert await client.ask(write) == vtp.Bool(value=True), key
            (item,) = (await client.ask(vtp.Read((key,)))).items
            assert item.revision > self.revisions[key], key

    async def check_access(self, client: WireClient) -> None:
        """Compare users, roles and grants."""
        for query, answer in self._answers.items():
            reply = await client.ask(vtp.parse_command(query))
            assert {name.decode(): text.decode() for name, text in reply.pairs} == answer, query
