"""A data engine in memory that also has dumps, a list of servers, and encryption."""

import time
from dataclasses import dataclass, field, replace

import vaylix_protocol as vtp
from vaylix_server import hookimpl
from vaylix_server.interfaces import (
    EngineSetupError,
    EngineUnavailableError,
    EngineView,
    ServerRow,
    SharedRow,
)
from vaylix_server.testing import MemoryEngine
from vaylix_storage import make_entry

PAGE_KEYS = 100


class WholeEngine(MemoryEngine):
    """The database. `meet` also gets the steps `count`, `page` and `replace`."""

    can_replace_all = True

    def __init__(self):
        super().__init__()
        self.is_replacing = False
        self.wrapped = []
        # The content and the monotonic time of each server's report.
        self.reports = {}

    def open(self, _url):
        return WholeStore(self)

    @hookimpl
    def vaylix_data_engines(self):
        return [replace(each, open=self.open) for each in super().vaylix_data_engines()]

    def live(self):
        now_ms = self._view(()).now_ms
        entries = sorted(self.entries.items())
        return [(key, each) for key, each in entries if not 0 < each.expires_at_ms <= now_ms]


@dataclass
class WholeStore:
    """The connection of one server."""

    stores_kinds = stores_revisions = shares_users = True
    handles_all_keys = lists_servers = seals_values = True

    engine: WholeEngine
    is_sealed: bool = False
    is_being_replaced: bool = field(default=False, init=False)

    @property
    def database(self):
        if self.is_sealed != bool(self.engine.wrapped):
            raise EngineSetupError("the data have the other form", "check the key file")
        return self.engine

    @property
    def can_replace_all(self):
        return self.engine.can_replace_all

    async def read(self, keys):
        return await self.database.read(keys)

    async def transact(self, keys, change):
        while self.engine.is_replacing:
            await self.engine.meet("locked")

        def checked(view):
            changes, wrapped = change(view), self.engine.wrapped
            values = [entry.value for entry in changes.values() if entry is not None]
            if wrapped and not all(value.startswith(wrapped[0][:4]) for value in values):
                raise EngineUnavailableError("a value has another data key")
            return changes

        await self.database.transact(keys, checked)

    async def scan(self, position, count):
        return await self.database.scan(position, count)

    async def read_shared(self, known_revision):
        return await self.database.read_shared(known_revision)

    async def swap_shared(self, expected_revision, row):
        return await self.database.swap_shared(expected_revision, row)

    async def tend(self):
        self.is_being_replaced = self.engine.is_replacing
        return await self.database.tend()

    async def close(self):
        pass

    async def count(self):
        await self.database.meet("count")
        return len(self.engine.live())

    async def snapshot(self):
        entries, now_ms = self.database.live(), time.time_ns() // 1_000_000
        yield EngineView({}, now_ms, [self.engine._revision])
        for first in range(0, len(entries), PAGE_KEYS):
            await self.engine.meet("page")
            yield EngineView(dict(entries[first : first + PAGE_KEYS]), now_ms)

    async def replace_all(self, pages, floor):
        database, entries = self.database, {}
        revision = database._revision = max(database._revision, floor) + 1
        database.is_replacing = True
        try:
            async for page in pages:
                await database.meet("replace")
                for key, each in page.items():
                    fields = each.value, each.version, each.expires_at_ms, revision, each.kind
                    entries[key] = make_entry(*fields)
            database.entries = entries
        finally:
            database.is_replacing = False

    async def report_server(self, name, content):
        self.database.reports[name] = content, time.monotonic()
        if content is None:
            del self.engine.reports[name]

    async def servers(self, count):
        rows = [
            ServerRow(name, content, round((time.monotonic() - seen) * 1000))
            for name, (content, seen) in self.database.reports.items()
        ]
        return sorted(rows, key=lambda row: row.age_ms)[:count]

    def expect_sealed(self):
        self.is_sealed = True

    async def wrapped_keys(self):
        return list(self.database.wrapped)

    async def change_wrapped_keys(self, kept, added):
        if kept in self.database.wrapped:
            self.engine.wrapped = [kept] if added is None else [*self.engine.wrapped, added]

    async def convert(self, entries, shared, wrapped_key):
        database, row = self.database, self.engine.shared_row
        database.entries = dict(entries(database.entries))
        if row.revision:
            database.shared_row = SharedRow(row.revision + 1, shared(row.content))
        database.wrapped = [] if wrapped_key is None else [wrapped_key]


async def login_with_kinds(server):
    """Return a client of the administrator that gets the values of hashes."""
    capabilities = vtp.Capabilities.ALL | vtp.Capabilities.KINDS
    client = await server.handshake(vtp.ConnectionSettings(capabilities=capabilities))
    assert await client.ask(vtp.Auth(server.settings.user, server.settings.password)) == vtp.Ok()
    return client
