"""What an operator must know about data that an earlier release has written."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_protocol.redis_keys import ESCAPE, database_of

if TYPE_CHECKING:
    from collections.abc import Iterator

    from vaylix_server.settings import Settings
    from vaylix_server.state.machine import StateMachine


# The state machine version of the first release whose Redis port has databases and escapes.
_HAS_DATABASES: Final = 6


def upgrade_notes(settings: Settings, machine: StateMachine) -> Iterator[str]:
    """Yield warnings for a recovered state. Only an upgrade passes over the keys."""
    has_redis_port = any(endpoint.name == "resp" for endpoint in settings.endpoints)
    if machine.semantics_version >= _HAS_DATABASES or not has_redis_port:
        return
    cursor = moved_count = escaped_count = 0
    while True:
        page = machine.keyspace.scan(cursor, None, 4096, machine.last_timestamp_ms)
        moved_count += sum(database_of(key) != 0 for key in page.keys)
        escaped_count += sum(ESCAPE in key for key in page.keys)
        if not (cursor := page.cursor):
            break
    if moved_count:
        yield (
            f"stored keys that begin with @db1/ to @db15/: {moved_count}. On the Redis port they "
            "now belong to those databases: read @db1/x with SELECT 1 and GET x. VTP2 keeps their "
            "names; `scan 0 match @db*` in vaylix-client lists them"
        )
    if escaped_count:
        yield (
            f"stored keys that contain U+241B: {escaped_count}. The Redis port now reads that "
            "character as an escape. VTP2 keeps their names; rename them in vaylix-client"
        )
