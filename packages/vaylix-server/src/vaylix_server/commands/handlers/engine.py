"""What differs where another database keeps the keys: SCAN asks it, and some commands are refused.

A refused command would have to read, count or remove every key of a database that may be larger
than any machine. The answer says how an operator does that there.
"""

from __future__ import annotations

from types import MappingProxyType
from typing import TYPE_CHECKING, Final

import vaylix_protocol as vtp
from vaylix_protocol import ErrorCode, ErrorReply, Reply, Request
from vaylix_server.commands.actions import Action, Handler, Start
from vaylix_server.commands.handlers.table import HANDLERS
from vaylix_server.commands.translate import PREPARE, reply_of
from vaylix_storage import commands as log

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from vaylix_server.commands.caller import Caller
    from vaylix_server.interfaces import DataEngine

__all__ = ["ENGINE_HANDLERS", "REFUSED_NAMES"]

REFUSED_NAMES: Final = "DBSIZE, COUNT, LIST, CLEAR, SAVE, BACKUP and RESTORE"


def _refuse(why: str) -> ErrorReply:
    code = ErrorCode.UNSUPPORTED_COMMAND
    return ErrorReply(code.code, code.title, why)


def _refused(remedy: Callable[[DataEngine], str]) -> Handler:
    """Return the handler of a command that a data engine does better itself."""

    def handle(caller: Caller, _request: Request) -> Action:
        engine = caller.services.engine
        assert engine is not None
        record = engine.record
        return _refuse(f"not with --data-engine {record.name}; {remedy(record)}")

    return handle


def _scan(caller: Caller, request: Request) -> Action:
    services, command = caller.services, request.command
    engine = services.engine
    assert engine is not None
    assert isinstance(command, vtp.Scan)
    if caller.transaction is not None:
        return _refuse(f"not in a transaction with --data-engine {engine.record.name}")
    prepared = PREPARE[vtp.Scan](command)
    assert isinstance(prepared, log.Scan)

    async def scan() -> Reply:
        page = await engine.scan(prepared)
        return page if isinstance(page, ErrorReply) else reply_of(prepared, page)

    return Start(lambda answer: services.slow_commands.start(scan(), answer))


_COUNTED: Final = _refused(lambda engine: engine.how_to_count)
_BACKED_UP: Final = _refused(lambda engine: engine.how_to_back_up)

ENGINE_HANDLERS: Final[Mapping[type[vtp.Command], Handler]] = MappingProxyType(
    {
        **HANDLERS,
        vtp.Scan: _scan,
        vtp.DbSize: _COUNTED,
        vtp.Count: _COUNTED,
        vtp.List: _refused(lambda _: "use SCAN, then MGET"),
        vtp.Clear: _refused(lambda engine: engine.how_to_clear),
        **dict.fromkeys((vtp.Save, vtp.Snapshot), _refused(lambda _: "it keeps all keys itself")),
        **dict.fromkeys(
            (
                vtp.Backup,
                vtp.BackupTo,
                vtp.BackupVerify,
                vtp.BackupVerifyFrom,
                vtp.Restore,
                vtp.RestoreFrom,
                vtp.RestoreCheck,
                vtp.RestoreCheckFrom,
            ),
            _BACKED_UP,
        ),
    }
)
