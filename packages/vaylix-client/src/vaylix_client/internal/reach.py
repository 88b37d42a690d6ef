"""Up to which time a dump, a restore or an export reaches, and why it may lack writes.

Shell and console take these sentences from here. The replies of a server have no room for them, so
they come from the dump itself, or from commands that released servers answer too. The caller sends
those on the connection of the command, since a second one could lead to another node.

A check that fails becomes a warning, and never an error of its command.
"""

from __future__ import annotations

import posixpath
import re
from typing import TYPE_CHECKING, Final

import vaylix_protocol as vtp
from vaylix_client._url_paths import scheme_of, without_credentials
from vaylix_client.errors import ClientError
from vaylix_client.internal.preflight import is_permitted, read_fields
from vaylix_client.reports import DumpRow, NodeReply, dump_rows
from vaylix_protocol import reasons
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
    why = f"its node was not up to date with a leader ({cause})"
    return f"this {result} may be old: {why}; {_ON_THE_LEADER}"


def name_warning(command: vtp.Command) -> str:
    """Return the warning for a URL in place of the name of a dump; empty for anything else."""
    if not isinstance(command, _WITH_NAME) or (scheme := scheme_of(command.path)) is None:
        return ""
    warning = (
        f"a dump is a file on the server, so {scheme}://... names the folder {scheme}: in its "
        "backup directory; give a plain name, and transfer the file with another program"
    )
    if isinstance(command, vtp.BackupTo) and names_credentials(command):
        return f"{warning}; any credentials in the URL become a part of the file's name"
    return warning


def names_credentials(command: object) -> bool:
    """Whether a command names a dump by a URL that may hold a secret."""
    return isinstance(command, _WITH_NAME) and without_credentials(command.path) != command.path


def shown_safely(text: str, command: vtp.Command) -> str:
    """Return a text about a command, without the credentials of a URL that names its dump."""
    return without_credentials(text) if names_credentials(command) else text


class DumpCheck:
    """The check of one command. Run `before`, the command, and `after`.

    `reach` and `warning` are then the sentences to show. Both are empty if the command has failed,
    or does not write, read or restore a dump; such a command causes no further request.
    """

    def __init__(self, command: vtp.Command) -> None:
        self._command = command
        self._health: Mapping[str, str] = {}
        self._head = self._tail = b""
        self._time_ms: int | None = None
        self.reach = ""
        self.warning = ""

    def before(self) -> Steps[None]:
        """Note the state in which a node begins a dump; it may have caught up at the end."""
        if isinstance(self._command, _WRITING):
            try:
                self._health = (yield from read_fields(vtp.Health())) or {}
            except ClientError as error:
                self._on_failure(error)

    def see(self, part: bytes) -> None:
        """Take the next part of a dump that is streamed, instead of being in command or reply."""
        self._head += part[: _END_BYTES - len(self._head)]
        self._tail = (self._tail + part[-_END_BYTES:])[-_END_BYTES:]

    def after(self, reply: vtp.Reply) -> Steps[None]:
        """Set `reach` and `warning`."""
        command = self._command
        is_about_dump = isinstance(command, (*_WRITING, *_WITH_DUMP, *_WITH_NAME))
        if isinstance(reply, vtp.ErrorReply) or not is_about_dump:
            self.warning = ""
            return
        try:
            if isinstance(command, _WITH_NAME):
                yield from self._check_file(command.path, reply)
            else:
                self._check_text(reply)
            if not self.warning and (cause := outdated_cause(self._health)):
                yield from self._check_node(cause)
        except ClientError as error:
            self._on_failure(error)
        # A node that is not up to date stamps a dump with its clock, not with the age of its data.
        is_known = not self.warning and self._time_ms is not None and self._time_ms <= _TIME_MS_MAX
        self.reach = describe_reach(self._time_ms if is_known else None)

    def _check_text(self, reply: vtp.Reply) -> None:
        if isinstance(self._command, _WITH_DUMP):
            if not self._head:
                self.see(self._command.dump.encode())
        elif isinstance(reply, vtp.Value):
            self.see(reply.data)
        if created := _CREATED.search(self._head) or _CREATED.search(self._tail):
            self._time_ms = int(created[1])
        if warning := _WARNING.search(self._head) or _WARNING.search(self._tail):
            self._on_warning(warning[1].decode(errors="replace"))

    def _check_file(self, path: str, reply: vtp.Reply) -> Steps[None]:
        if isinstance(reply, vtp.Entries):
            self._on_warning(dict(reply.pairs).get(b"warning", b"").decode(errors="replace"))
        is_restore = isinstance(self._command, _RESTORING)
        if is_restore and (yield from is_permitted(vtp.ShowBackups())) is False:
            self.warning = (
                f"{_UNKNOWN}, since this user lacks the permission backup; {_IN_THE_FILE}"
            )
            return
        row = _row_of(path, (yield from read_fields(vtp.ShowBackups())) or {})
        if row is not None and row.manifest == "missing":
            self.warning = f"{_UNKNOWN}, since it has no sidecar; {_IN_THE_FILE}"
            return
        self._time_ms = None if row is None else row.time_ms
        if is_restore:
            # No other reply has the warning of a dump on the server.
            report = yield from read_fields(vtp.BackupVerifyFrom(path))
            self._on_warning((report or {}).get("warning", ""))

    def _check_node(self, cause: str) -> Steps[None]:
        # If the node has refused the command, that has gone to the leader.
        health = (yield from read_fields(vtp.Health())) or {}
        if health.get("node_id") == self._health.get("node_id"):
            self.warning = outdated_warning("backup", cause)

    def _on_warning(self, in_the_dump: str) -> None:
        if in_the_dump:
            is_restore = isinstance(self._command, _RESTORING)
            remedy = "prefer a dump that was taken on the leader" if is_restore else _ON_THE_LEADER
            self.warning = f"{in_the_dump}; {remedy}"

    def _on_failure(self, error: ClientError) -> None:
        cause = shown_safely(error.message, self._command)
        self.warning = (
            self.warning or f"{_UNKNOWN}, since its check failed: {cause}; {_IN_THE_FILE}"
        )


def _row_of(path: str, listing: Mapping[str, str]) -> DumpRow | None:
    """Find a dump in SHOW BACKUPS, whose names are relative to the backup directory."""
    rows = {row.file.replace("\\", "/"): row for row in dump_rows([NodeReply("", {}, listing)])}
    name = posixpath.normpath(path.replace("\\", "/"))
    if not posixpath.isabs(name):
        return rows.get(name)
    return rows.get(max((each for each in rows if name.endswith(f"/{each}")), key=len, default=""))
