"""Follows and changes the row of a data engine that holds users and cluster maintenance.

- `--share-users` creates the row from the users of this server. Every server follows an existing
  row, so a forgotten flag does not open the keys to the default password or a dropped user. For
  the same reason a server refuses clients if its role may not read the row.
- Each query for keys also reads the row's revision. A request that is sent after the OK of a
  change is therefore checked against it on every server, without clocks. Logins rely on polling.
- A change is a compare-and-swap of the row.
- A file in the data directory records the sharing. From then on the server's own users admit no
  client, even if the row is unreachable or gone. They stay unchanged in its log and snapshots.
- As in a cluster, configured credentials apply only if they have changed since that file was
  written: a new server with an old environment must not bring an old password back.
"""

from __future__ import annotations

import asyncio
import hashlib
from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_node.internal.system.system_time import wall_ms
from vaylix_protocol import ErrorCode, ErrorReply, error_reply
from vaylix_server.access import ReconcileAdmin, decode_access_state, encode_access_state
from vaylix_server.access.passwords import verify_password
from vaylix_server.audit.administrator import PasswordOutcome
from vaylix_server.interfaces import EngineSetupError, EngineUnavailableError, SharedRow
from vaylix_server.state.shared import SharedState
from vaylix_storage import RealVfs, replace_file_durably

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from vaylix_server.access import AccessCommand, AccessState
    from vaylix_server.interfaces import SharingStore
    from vaylix_server.limits.maintenance import Maintenance
    from vaylix_server.settings import Settings
    from vaylix_server.state.machine import StateMachine
    from vaylix_server.state.maintenance import SetMaintenance
    from vaylix_server.telemetry.event_log import EventLog


MARKER_NAME: Final = "shared-users"
# Each server fetches the whole row after each change. Not Final: a test lowers it.
ROW_BYTES_MAX = 4 * 1024 * 1024
_NAMED_USERS_MAX: Final = 10


class SharedUsers:
    """For the loop's thread. Methods raise what the store raises, and set no time limit."""

    def __init__(
        self,
        store: SharingStore,
        settings: Settings,
        *,
        machine: StateMachine,
        maintenance: Maintenance,
        directory: Path | None,
        log: EventLog,
        report_password: Callable[[PasswordOutcome], None],
    ) -> None:
        self._store = store
        self._settings = settings
        self._machine = machine
        self._maintenance = maintenance
        self._log = log
        self._report_password = report_password
        # What sessions use. The machine gets a copy when the sharing begins.
        self._access = machine.access
        self._marker = None if directory is None else directory / MARKER_NAME
        self._recorded: bytes | None = None
        if self._marker is not None and RealVfs().exists(self._marker):
            self._recorded = self._marker.read_bytes()
        # Of the row; 0 until one has been read.
        self.revision = 0
        self._state = SharedState(b"", {}, None)
        self.has_row = asyncio.Event()
        # The configured credentials in the server's own log, when they were last reconciled.
        self._reconciled: tuple[ReconcileAdmin, ...] | None = None
        # Whether the row exists, but this server may not read it.
        self.is_locked_out = False
        self._changing = asyncio.Lock()

    @property
    def is_on(self) -> bool:
        """Whether the row decides on users and cluster maintenance, even if it is not read yet."""
        return self.revision > 0 or self._settings.share_users or self._recorded is not None

    @property
    def maintenance_reason(self) -> str | None:
        """The reason of cluster maintenance, None while it is off."""
        return self._state.maintenance_reason

    def accepts(self, username: str, password: str) -> bool:
        """Return whether these credentials are valid; takes 30 ms."""
        user = self._access.user(username)
        return user is not None and verify_password(password, user.password_hash)

    async def refresh(self) -> None:
        """Read the row, and adopt it if it has changed."""
        known = self.revision
        self.observe(known, await self._store.read_shared(known))

    def observe(self, known: int, row: SharedRow) -> None:
        """Adopt the row that a query with this known revision has returned, if it is the newest."""
        # Replies overtake each other. A lower revision counts only after a restore.
        if known != self.revision and row.revision <= max(known, self.revision):
            return
        self.is_locked_out = bool(row.missing_grant)
        if self.is_locked_out:
            raise EngineSetupError(
                "the database has shared users, which the role of --data-engine-url may not read",
                f"run `{row.missing_grant}` there",
            )
        if not row.revision and self.is_on:
            raise self._missing_row()
        if row.revision != self.revision:
            self._adopt(row)

    async def join(self) -> None:
        """Refresh; create the row if need be, and reconcile a newly configured administrator."""
        may_create = self._settings.share_users and self._recorded is None and not self.revision
        row = await self._store.read_shared(0) if may_create else None
        if row is not None and not (row.revision or row.missing_grant):
            revision = self._next_revision()
            state = SharedState.of(self._machine, revision, {})
            await self._store.swap_shared(0, SharedRow(revision, state.encode()))
        await self.refresh()
        configured = tuple(self._machine.access.configured_admins)
        if self.revision and configured != self._reconciled:
            was_valid = await self._has_configured_password()
            await self._reconcile_administrator(was_valid=was_valid)
            if not await self._has_configured_password():
                self._report_password(PasswordOutcome.KEPT)
            elif not was_valid:
                self._report_password(PasswordOutcome.REPLACED)
            self._reconciled = configured

    async def submit(self, change: AccessCommand | SetMaintenance) -> ErrorReply | None:
        """Apply a change to the row; return its refusal, if it has one."""
        principal = "" if isinstance(change, ReconcileAdmin) else change.principal
        admitted = self._access.revision
        async with self._changing:
            while True:
                await self.refresh()
                if self._access.has_login_ended(principal, since=admitted):
                    return error_reply(ErrorCode.AUTH_REQUIRED)
                known, revision = self.revision, self._next_revision()
                state = self._state.after(change, revision)
                if isinstance(state, ErrorReply):
                    return state
                row = SharedRow(revision, state.encode())
                if len(state.access) > max(ROW_BYTES_MAX, len(self._state.access)):
                    return ErrorCode.QUOTA_EXCEEDED.reply(
                        f"shared users and roles may take {ROW_BYTES_MAX} bytes; drop some"
                    )
                if await self._store.swap_shared(known, row):
                    self.observe(known, row)
                    return None

    def _next_revision(self) -> int:
        # With the clock, no revision stands for a second state after a restore.
        return max(self.revision + 1, wall_ms() * 1024)

    def _adopt(self, row: SharedRow) -> None:
        try:
            state = SharedState.decode(row.content)
        except msgspec.DecodeError:
            why = "the shared users cannot be decoded: they are damaged, or have been encrypted"
            raise EngineUnavailableError(why) from None
        shared = decode_access_state(state.access)
        if self.revision:
            same = dict(self._state.created_at.items() & state.created_at.items())
            self._access.follow(shared, same)
        else:
            self._check_own_users(shared)
            self._machine.access = decode_access_state(encode_access_state(self._access))
            self._access.follow(shared, dict(self._access.users.items() & shared.users.items()))
        self.revision, self._state = row.revision, state
        self.has_row.set()
        self._maintenance.set_cluster_reason(state.maintenance_reason)

    def _check_own_users(self, shared: AccessState) -> None:
        """Report users that would be locked out because an empty server has created the row."""
        own = self._access
        lost = sorted(name for name in own.users.keys() - shared.users if name != own.managed_admin)
        if self._recorded is not None or not lost:
            return
        what = (
            f"the shared users of the database lack {len(lost)} of this server's own: "
            f"{', '.join(lost[:_NAMED_USERS_MAX])}"
        )
        remedy = "create them through a server that shares its users"
        if self._settings.share_users:
            raise EngineSetupError(what, f"{remedy}, or give them up with an empty --data-dir")
        self._log.warning("server.security", f"{what}; they cannot log in until you {remedy}")

    def _missing_row(self) -> EngineUnavailableError:
        if self._recorded is None and not self.revision:
            return EngineUnavailableError("the shared users are not in the database yet")
        forget = "restart" if self._marker is None else f"delete {self._marker} and restart"
        return EngineSetupError(
            "this server has shared users, but finds none in the database",
            f"check the URL and its privileges, or restore the database; to return to the users "
            f"that this server had before, {forget}",
        )

    async def _has_configured_password(self) -> bool:
        settings = self._settings
        return settings.disable_auth or await asyncio.to_thread(
            self.accepts, settings.user, settings.password
        )

    def _was_configured_last(self) -> bool:
        """Return whether another server has made this change; an ALTER USER may have followed."""
        last, settings = self._access.configured_admins[-1], self._settings
        is_same_user = last.username == settings.user and not self.accepts("vaylix", "vaylix")
        return is_same_user and verify_password(settings.password, last.password_hash)

    async def _reconcile_administrator(self, *, was_valid: bool) -> None:
        settings, own = self._settings, self._machine.access
        record = self._recorded or b""
        if own.configured_admins and not settings.disable_auth:
            # The server's own log gets a new salt whenever other credentials are configured.
            configured = own.configured_admins[-1]
            record = hashlib.sha256(configured.password_hash.encode()).hexdigest().encode()
            if self._access.managed_admin is None or (
                not settings.uses_default_credentials
                and (self._recorded not in {None, b"", record} or self.accepts("vaylix", "vaylix"))
                and not await asyncio.to_thread(self._was_configured_last)
            ):
                phc = own.managed_hash or configured.password_hash
                if was_valid:
                    # The configuration follows an ALTER USER. The same hash keeps the logins.
                    phc = self._access.users[settings.user].password_hash
                refusal = await self.submit(ReconcileAdmin(configured.username, phc))
                if refusal is not None:
                    raise EngineUnavailableError(refusal.message)
        if self._marker is not None and record != self._recorded:
            await asyncio.to_thread(replace_file_durably, RealVfs(), self._marker, record)
        self._recorded = record
