"""WAIT: a long poll for a change of keys or prefixes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import vaylix_protocol as vtp
from vaylix_server.commands.spec import Records, ServerCommand

if TYPE_CHECKING:
    from vaylix_server.commands.actions import Action
    from vaylix_server.commands.caller import Caller

__all__ = ["COMMANDS"]


def _wait(_caller: Caller, _request: vtp.Request) -> Action:
    return vtp.error_reply(vtp.ErrorCode.UNSUPPORTED_COMMAND)


COMMANDS: Final[Records] = {
    vtp.Wait: ServerCommand(
        handle=_wait,
        handle_with_engine=None,
        names=(),
        values=(),
        in_maintenance=True,
        grows=False,
        since=5,
    )
}
