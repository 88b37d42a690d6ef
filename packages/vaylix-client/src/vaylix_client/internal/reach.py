"""Up to which time a dump, a restore or an export reaches, and why it may lack writes.

Shell and console take these sentences from here. The replies of a server have no field for them, so
they come from the dump itself, or from further commands. The caller sends those on a separate
connection, as for `preflight`, since the rate limit applies per connection.

A check that fails becomes a warning, and never an error of its command.
"""

from __future__ import annotations

import posixpath
import re
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import vaylix_protocol as vtp
from vaylix_client._call import call_of, text_entries
from vaylix_client._connection.steps import Pause, send
from vaylix_client._url_paths import scheme_of
from vaylix_client.errors import ClientError, RateLimitedError, server_error
from vaylix_client.reports import DumpRow, NodeReply, dump_rows
from vaylix_protocol import reasons, without_credentials
from vaylix_protocol.reach import describe_reach

if TYPE_CHECKING:
    from collections.abc import Mapping

    from vaylix_client._connection.steps import Steps


_WRITING: Final = (vtp.Backup, vtp.BackupTo)
_RESTORING: Final = (vtp.Restore, vtp.RestoreCheck, vtp.RestoreFrom, vtp.RestoreCheckFrom)
_WITH_DUMP: Final = (vtp.Restore, vtp.RestoreCheck, vtp.BackupVerify)
_WITH_NAME: Final = (vtp.BackupTo, vtp.RestoreFrom, vtp.RestoreCheckFrom, vtp.BackupVerifyFrom)
# The header of a dump comes first, but a program that sorts the fields puts a part of it last.
_END_BYTES: Final = 4096
# Within a key or a value, the quotes would be escaped.
_CREATED: Final = re.compile(rb'"created_at_ms"\s*:\s*(\d{1,20})')
_WARNING: Final = re.compile(rb'"warning"\s*:\s*"((?:[^"\\]|\\.)+)"')
# The end of the year 9999.
_TIME_MS_MAX: Final = 253_402_300_799_999
_ON_THE_LEADER: Final = "take another on the leader"
_UNKNOWN: Final = "the time of this dump is unknown, and it may be old"
_IN_THE_FILE: Final = "see `created_at_ms` and `warning` at the beginning of the file"
# The lowest rate limit admits the two requests of a client's probe after two seconds.
_PAUSES_SECONDS: Final = (0.5, 2.0, 2.0)
# So long a file counts as unchanged. It can also be replaced between a command and its own check.
_UNCHANGED_SECONDS: Final = 1.0


def outdated_cause(health: Mapping[str, str]) -> str:
    """Return why a node with this HEALTH may lack writes of its cluster; empty if it has all."""
    # A leader confirms that it still leads before it answers a read.
    if health.get("role", "standalone") in {"leader", "standalone"}:
        return ""
    if health.get("ready") == "false":
        return reasons.first(health.get("reason", ""))[0] or "not ready"
    phase = health.get("follower_phase", "streaming")
    return "" if phase == "streaming" else phase


def outdated_warning(result: str, cause: str) -> str:
    """Return the warning for a "backup" or an "export", as a server words it in a dump."""
    return f"{_outdated(result, cause)}; {_ON_THE_LEADER}"


def _outdated(result: str, cause: str) -> str:
    return f"this {result} may be old: its node was not up to date with a leader ({cause})"


def name_warning(command: vtp.Command) -> str:
    """Return the warning for a URL given as the name of a dump; empty for anything else."""
    if not isinstance(command, _WITH_NAME) or (scheme := scheme_of(command.path)) is None:
        return ""
    warning = (
        f"a dump is a file on the server, so {scheme}://... names the folder {scheme}: in its "
        "backup directory; give a file name, and transfer the file with another program"
    )
    if isinstance(command, vtp.BackupTo) and without_credentials(command.path) != command.path:
        return f"{warning}; any credentials in the URL become a part of the file's name"
    return warning


@dataclass(frozen=True, slots=True)
class KnownDump:
    """What a check has found about a file of a server. `at` is the monotonic time of its end."""

    address: str
    path: str
    time_ms: int
    outdated: str
    at: float


class DumpCheck:
    """The check of one command. Run `before`, the command, and `after`.

    `reach` and `warning` are then the sentences to show. Both are empty if the command has failed,
    or does not write, read or restore a dump; such a command causes no further request.

    Pass `known` on to the check of the next command. It saves the listing of all dumps and another
    reading of the file, if that command names the same one.
    """

    def __init__(self, command: vtp.Command, known: KnownDump | None = None) -> None:
        self._command = command
        self._earlier = known
        self._began, self._began_ms = 0.0, 0
        self._health: Mapping[str, str] = {}
        self._head = self._tail = b""
        self._time_ms: int | None = None
        # Why the data may be older than the time of the dump.
        self._outdated = ""
        # The clause that says why that time is unknown.
        self._doubt = ""
        self._is_server_too_old = False
        self.known: KnownDump | None = None
        self.reach = ""
        self.warning = ""

    def before(self) -> Steps[None]:
        """Note the state in which a node begins a dump; it may have caught up at the end."""
        if isinstance(self._command, _WRITING):
            try:
                self._health = (yield from _fields(vtp.Health())) or {}
            except ClientError as error:
                self._on_failure(error)
        self._began, self._began_ms = time.monotonic(), time.time_ns() // 1_000_000

    def see(self, part: bytes) -> None:
        """Take the next part of a dump that is streamed, instead of being in command or reply."""
        self._head += part[: _END_BYTES - len(self._head)]
        self._tail = (self._tail + part[-_END_BYTES:])[-_END_BYTES:]

    def after(self, reply: vtp.Reply, address: str) -> Steps[None]:
        """Set `reach`, `warning` and `known`. `address` is that of the node that has replied."""
        command = self._command
        is_about_dump = isinstance(command, (*_WRITING, *_WITH_DUMP, *_WITH_NAME))
        if isinstance(reply, vtp.ErrorReply) or not is_about_dump:
            return
        try:
            if isinstance(command, vtp.BackupTo):
                self._time_ms = self._began_ms
            elif isinstance(command, _WITH_NAME):
                yield from self._check_file(address, command.path, reply)
            else:
                self._check_text(reply)
            if not self._outdated and (cause := outdated_cause(self._health)):
                yield from self._check_node(cause)
        except ClientError as error:
            self._on_failure(error)
        if isinstance(command, _WITH_NAME) and self._time_ms is not None and not self._doubt:
            found = (self._time_ms, self._outdated)
            self.known = KnownDump(address, command.path, *found, time.monotonic())
        self.warning = self._warning()
        # A node that is not up to date stamps a dump with its clock, not with the age of its data.
        self.reach = describe_reach(None if self.warning else self._time_ms)

    def _warning(self) -> str:
        if self._outdated:
            is_restore = isinstance(self._command, _RESTORING)
            remedy = "prefer a dump that was taken on the leader" if is_restore else _ON_THE_LEADER
            return f"{self._outdated}; {remedy}"
        is_stated = self._time_ms is not None and self._time_ms <= _TIME_MS_MAX
        if not self._doubt and (is_stated or self._is_server_too_old):
            return ""
        return f"{_UNKNOWN}, since {self._doubt or 'it states no valid time'}; {_IN_THE_FILE}"

    def _check_text(self, reply: vtp.Reply) -> None:
        if isinstance(self._command, _WITH_DUMP):
            if not self._head:
                self.see(self._command.dump.encode())
        elif isinstance(reply, vtp.Value):
            self.see(reply.data)
        if created := _CREATED.search(self._head) or _CREATED.search(self._tail):
            self._time_ms = int(created[1])
        if warning := _WARNING.search(self._head) or _WARNING.search(self._tail):
            self._outdated = warning[1].decode(errors="replace")

    def _check_file(self, address: str, path: str, reply: vtp.Reply) -> Steps[None]:
        if isinstance(reply, vtp.Entries):
            self._outdated = dict(reply.pairs).get(b"warning", b"").decode(errors="replace")
        earlier = self._earlier
        if earlier is not None and (earlier.address, earlier.path) != (address, path):
            earlier = None
        if earlier is not None and self._began - earlier.at < _UNCHANGED_SECONDS:
            self._time_ms, self._outdated = earlier.time_ms, self._outdated or earlier.outdated
            return
        is_restore = isinstance(self._command, _RESTORING)
        # A denied request would appear in the audit log as an attempt of the user.
        if is_restore and not (yield from _may_read_dumps()):
            self._doubt = "this user lacks the permission backup"
            return
        has_sidecar = yield from self._find_time(path)
        if earlier is not None and earlier.time_ms == self._time_ms:
            self._outdated = self._outdated or earlier.outdated
        elif is_restore and has_sidecar:
            # No other reply has the warning of a dump on the server.
            report = yield from _fields(vtp.BackupVerifyFrom(path))
            self._outdated = (report or {}).get("warning", "")

    def _find_time(self, path: str) -> Steps[bool]:
        """Find a dump in SHOW BACKUPS. Return false if it is known to have no sidecar."""
        if (listing := (yield from _fields(vtp.ShowBackups()))) is None:
            self._is_server_too_old = True
        elif (row := _row_of(path, listing)) is None:
            self._doubt = "`show backups` does not list this name, such as a link or a .tmp file"
        elif row.manifest == "missing":
            self._doubt = "it has no sidecar"
            return False
        else:
            self._time_ms = row.time_ms
        return True

    def _check_node(self, cause: str) -> Steps[None]:
        # If the node has refused the command, that has gone to the leader.
        health = (yield from _fields(vtp.Health())) or {}
        if health.get("node_id") == self._health.get("node_id"):
            self._outdated = _outdated("backup", cause)

    def _on_failure(self, error: ClientError) -> None:
        self._doubt = self._doubt or f"its check failed: {error.message}"


def _may_read_dumps() -> Steps[bool]:
    user = yield from _fields(vtp.WhoAmI())
    return user is None or bool({"admin", "backup"} & {*user.get("permissions", "").split(",")})


def _fields(query: vtp.Command) -> Steps[dict[str, str] | None]:
    """Return the fields of a reply, or None if the server lacks the query. Wait out a limit."""
    pauses = iter(_PAUSES_SECONDS)
    while True:
        try:
            return (yield from send(call_of(query, text_entries)))
        except ClientError as error:
            if error.code == vtp.ErrorCode.UNSUPPORTED_COMMAND.code:
                return None
            # A client also refuses an extension if the rate limit has refused its probe for them.
            is_unlisted = error.code == vtp.ErrorCode.UNSUPPORTED_BY_TRANSPORT.code
            if is_unlisted and not (yield from _is_listed(query)):
                return None
            if not (is_unlisted or isinstance(error, RateLimitedError)):
                raise
            if (seconds := next(pauses, None)) is None:
                raise server_error(vtp.error_reply(vtp.ErrorCode.RATE_LIMITED)) from error
        yield Pause(seconds)


def _is_listed(extension: vtp.Command) -> Steps[bool]:
    health = (yield from _fields(vtp.Health())) or {}
    return extension.opcode.name.lower() in health.get("extensions", "").lower().split(",")


def _row_of(path: str, listing: Mapping[str, str]) -> DumpRow | None:
    """Find a dump in SHOW BACKUPS, whose names are relative to the backup directory."""
    rows = {row.file.replace("\\", "/"): row for row in dump_rows([NodeReply("", {}, listing)])}
    name = posixpath.normpath(path.replace("\\", "/"))
    if not posixpath.isabs(name):
        return rows.get(name)
    return rows.get(max((each for each in rows if name.endswith(f"/{each}")), key=len, default=""))
