"""Runs commands that take longer than a turn of the loop as tasks beside other requests.

Such a command is a barrier on its connection: later requests wait for its reply. Other connections
are served meanwhile.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from vaylix_protocol import ErrorReply, Reply, without_credentials
from vaylix_server.write.reply_error import ReplyError
from vaylix_storage.errors import BackupError, StorageError

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from vaylix_server.write.paths import ConnectionPath


class TaskRunner:
    """The running commands of all sessions. All methods run on the loop's thread."""

    def __init__(self, path: ConnectionPath) -> None:
        self._path = path
        self._tasks: set[asyncio.Task[None]] = set()
        # Those of them that change the state.
        self._writers: set[asyncio.Task[None]] = set()

    def start(
        self,
        work: Coroutine[None, None, Reply],
        answer: Callable[[Reply | Exception], None],
        *,
        writes: bool = False,
    ) -> None:
        """Run `work`; call `answer` later with its outcome."""
        task = asyncio.create_task(_run(work, answer))
        for tasks in (self._tasks, self._writers) if writes else (self._tasks,):
            tasks.add(task)
            task.add_done_callback(tasks.discard)

    async def wait_for_writes(self) -> None:
        """Return when every write that was begun before, by a task or not, has its outcome."""
        if self._writers:
            await asyncio.wait(tuple(self._writers))
        await self._path.wait_applied()

    async def close(self, *, timeout_seconds: float) -> None:
        """Return when all tasks have ended; cancel those that take longer."""
        if not self._tasks:
            return
        _, late = await asyncio.wait(self._tasks, timeout=timeout_seconds)
        if late:
            for task in late:
                task.cancel()
            await asyncio.wait(late)


async def _run(
    work: Coroutine[None, None, Reply], answer: Callable[[Reply | Exception], None]
) -> None:
    reply: Reply | Exception
    try:
        reply = await work
    except ReplyError as error:
        reply = error.reply
    except BackupError as error:
        reply = _engine_error(error, error.message)
    except StorageError as error:
        reply = _engine_error(error, str(error))
    except Exception as error:  # noqa: BLE001 - the client must not wait for ever.
        reply = error
    answer(reply)


def _engine_error(error: StorageError, message: str) -> ErrorReply:
    prefix = "engine failure: " if error.code.startswith("ENG") else ""
    return ErrorReply(error.code, error.name, prefix + without_credentials(message))
