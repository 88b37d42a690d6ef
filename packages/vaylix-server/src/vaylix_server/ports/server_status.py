"""What the service of a wire protocol may ask about the server, apart from any connection."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from vaylix_protocol.clients import listed_name
from vaylix_server.access import Permission
from vaylix_server.ports.checked_requests import checked_name
from vaylix_server.ports.encoded_client import NativeClient
from vaylix_server.wire_protocols import ServerStatus
from vaylix_storage import ENTRY_OVERHEAD_BYTES
from vaylix_storage.encoded import IS_NATIVE

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from vaylix_protocol import Selector
    from vaylix_server.commands.services import Services
    from vaylix_server.ports.codec_client import CodecClient
    from vaylix_server.wire_protocols import Client, EncodedClient, Removals


class LiveStatus(ServerStatus):
    """The status of a running server; `ServerStatus` describes the members."""

    key_overhead_bytes = ENTRY_OVERHEAD_BYTES

    def __init__(self, services: Services) -> None:
        self._services = services

    def is_available(self) -> bool:
        """See `ServerStatus`."""
        return self._services.diagnostics.is_available(self._services.loop.time())

    def state_machine_version(self) -> int:
        """See `ServerStatus`."""
        return self._services.write_path.state_machine_version

    def value_bytes(self, key: bytes) -> int | None:
        """See `ServerStatus`."""
        services = self._services
        return services.keyspace.table.value_bytes(key, 0) if services.engine is None else None

    def has_kinds(self) -> bool:
        """See `ServerStatus`."""
        engine = self._services.engine
        return engine is None or engine.path.stores_kinds

    def node_name(self) -> str:
        """See `ServerStatus`."""
        return str(self._services.diagnostics.report().node_id)

    def leader_address(self) -> str | None:
        """See `ServerStatus`."""
        if self._services.cluster is None:
            return self.voter_addresses()[0]
        address = dict(self._services.diagnostics.report().leadership())["leader_advertise_addr"]
        return str(address) if ":" in str(address) else None

    def voter_addresses(self) -> Sequence[str]:
        """See `ServerStatus`."""
        if self._services.cluster is not None:
            return self._services.diagnostics.report().voter_addresses
        settings = self._services.settings
        host = f"[{settings.bind}]" if ":" in settings.bind else settings.bind
        return [f"{host}:{settings.port}"]

    def time_ms(self) -> int:
        """See `ServerStatus`."""
        return self._services.direct_path.read_time_ms()

    def copy_count(self) -> int:
        """See `ServerStatus`."""
        return self._services.diagnostics.copy_count()

    def info(self) -> Mapping[str, object]:
        """See `ServerStatus`."""
        return self._services.diagnostics.fields()

    def key_counts(self, database: int) -> tuple[int, int, int] | None:
        """See `ServerStatus`."""
        services = self._services
        if services.engine is not None:
            return None
        return services.keyspace.table.key_counts(database, services.direct_path.read_time_ms())

    def remember_removals(self) -> None:
        """See `ServerStatus`."""
        self._services.removals.start()

    def watch_removals(self, selectors: Sequence[Selector]) -> None:
        """See `ServerStatus`."""
        self._services.removals.watch(selectors)

    def removals_of(self, key: bytes, now_ms: int) -> Removals:
        """See `ServerStatus`."""
        return self._services.removals.of_key(key, now_ms)

    def name_client(self, client: Client, name: str) -> None:
        """See `ServerStatus`."""
        cast("CodecClient", client).caller.name = listed_name(name)

    def encoded_client(self, client: Client) -> EncodedClient | None:
        """See `ServerStatus`."""
        if not IS_NATIVE or self._services.engine is not None:
            return None
        own = cast("CodecClient", client)
        return NativeClient(own.caller, own.pause, own.dispatcher.audit)

    def record_miss(self, client: Client, name: str) -> None:
        """See `ServerStatus`."""
        cast("CodecClient", client).record(name, is_miss=True)

    def audit_clear(self, client: Client, name: str) -> None:
        """See `ServerStatus`."""
        own = cast("CodecClient", client)
        if (audit := own.dispatcher.audit) is not None:
            audit.sample(own.caller.login.username, checked_name(name), None)

    def announce_flush(self, client: Client, database: int) -> None:
        """See `ServerStatus`."""
        cast("CodecClient", client).caller.flushed_database = f"{database:d}"

    def audits_any(self, keys: Iterable[bytes]) -> bool:
        """See `ServerStatus`."""
        audited = self._services.audited_keys
        return audited is not None and any(audited.has_all((key,)) for key in keys)

    def announce_write(
        self, client: Client, name: str, keys: Iterable[bytes], *, is_possible: bool = False
    ) -> None:
        """See `ServerStatus`."""
        if (audit := cast("CodecClient", client).dispatcher.key_audit) is not None:
            audit.announce(checked_name(name), keys, is_possible=is_possible)

    def permits(self, client: Client, permission: str, prefix: bytes = b"") -> bool:
        """See `ServerStatus`."""
        login = cast("CodecClient", client).caller.login
        login.refresh_rights()
        if (rights := login.rights) is None:
            return False
        cover = rights.cover(permission if permission == "monitor" else Permission(permission))
        return cover is not None and cover.has_prefix(prefix)
