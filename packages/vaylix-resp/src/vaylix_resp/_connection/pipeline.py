"""Gathers consecutive evaluated commands and scripts of a connection, so that they share a sync.

They take effect in order, and each has its own reply, refusal and audit record. The service may
answer only the first of them, as when their replies are large. The others then wait behind a new
`Pause`, where backpressure reaches them.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from vaylix_resp._commands import COMMANDS
from vaylix_resp._commands.sizes import explained
from vaylix_resp._jobs.job import Fixed, Job
from vaylix_resp._wire.values import Error, encode
from vaylix_server.wire_protocols import Answer, Pause

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from vaylix_resp._jobs.job import Step
    from vaylix_resp._jobs.service import Jobs
    from vaylix_resp._keyless import Connection
    from vaylix_resp._wire.values import Value
    from vaylix_server.wire_protocols import CodecEvent

# A pipeline takes no further command once it has one of these amounts. Not Final: tests lower them.
STEPS_MAX = 256
BYTES_MAX = 256 * 1024
# Each script may keep the worker from other clients for a second.
SCRIPTS_MAX = 16
# The server's accounting costs as much as a short script.
_UNREPORTED_BYTES_MAX: Final = 8 * 1024


class Pipeline:
    """The commands of one connection outside of MULTI that are not answered yet."""

    def __init__(self, connection: Connection, service: Jobs) -> None:
        self._connection = connection
        self._service = service
        self._keys_max: int = service.shared_keys_max
        self._job: Job | None = None
        self._script_count = 0
        # The rate limit admits one command at a time.
        self._gathers = not connection.settings.requests_per_second

    @property
    def memory_bytes(self) -> int:
        """About how much memory its commands take; 0 if that is little beside the connection."""
        size = 0 if self._job is None else self._job.memory_bytes
        return size if size > _UNREPORTED_BYTES_MAX else 0

    @property
    def is_open(self) -> bool:
        """Whether `add` may be called. Ask before the `Pause` has reached the server."""
        job = self._job
        return (
            job is not None
            and self._gathers
            and len(job.steps) < STEPS_MAX
            and job.size_bytes < BYTES_MAX
            and self._script_count < SCRIPTS_MAX
        )

    @property
    def has_script(self) -> bool:
        """Whether a script is among its commands."""
        return self._script_count > 0

    def begin(self, step: Step) -> Pause:
        """Return the event that carries out a step, and all that are added before it begins."""
        self._job = job = Job()
        job.add(step)
        self._script_count = int(job.has_script)
        return Pause(partial(self._submit, job, job.steps), needs_data=True)

    def add(self, step: Step, *, is_script: bool = False) -> bool:
        """Append a step, unless its keys are too many; return whether it was appended."""
        job = self._job
        assert job is not None
        key_count = 0 if isinstance(step, Fixed) else len(step.keys)
        if job.key_count + key_count > self._keys_max:
            return False
        job.add(step)
        self._script_count += is_script
        return True

    def _submit(
        self, job: Job, steps: list[Step], resume: Callable[[Sequence[CodecEvent]], None]
    ) -> None:
        """Submit a job with the first of the unanswered `steps`."""
        self._service.submit(self._connection.client, job, partial(self._answer, steps, resume))

    def _answer(
        self,
        steps: list[Step],
        resume: Callable[[Sequence[CodecEvent]], None],
        replies: list[Value],
    ) -> None:
        version, encoded = self._connection.version, []
        for index, reply in enumerate(replies):
            if isinstance(reply, Error):
                reply = self._explained(reply, steps[index])  # noqa: PLW2901
            encoded.append(encode(reply, version))
        events: list[CodecEvent] = [Answer(b"".join(encoded))]
        if rest := steps[len(replies) :]:
            begin = partial(self._submit, Job(rest[: 2 * len(replies)]), rest)
            events.append(Pause(begin, needs_data=True))
        else:
            self._job = None
        resume(events)

    def _explained(self, error: Error, step: Step) -> Value:
        if isinstance(step, Fixed) or step.name.encode() not in COMMANDS:
            return error
        return explained(error, step.arguments, self._connection.settings)
