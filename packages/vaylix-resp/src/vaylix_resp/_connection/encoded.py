"""The native form of a `Pipeline` with scripts: from the input to a job, and to its replies."""

from __future__ import annotations

from importlib import import_module
from math import inf
from typing import TYPE_CHECKING, Final

from vaylix_resp._commands._table import find_command
from vaylix_resp._commands.databases import with_stored_keys
from vaylix_resp._connection import pipeline as _pipeline
from vaylix_resp._direct.outstanding import commands_in
from vaylix_resp._jobs.job import Call, Fixed, Script
from vaylix_resp._jobs.pending import audited
from vaylix_resp._scripts.confinement import CAN_CONFINE
from vaylix_resp._scripts.encoded.jobs import Context, ScriptJob
from vaylix_server.wire_protocols import Answer

if TYPE_CHECKING:
    from collections.abc import Iterator

    from vaylix_resp._connection.router import Resume
    from vaylix_resp._jobs.job import Step
    from vaylix_resp._jobs.pending import Pending
    from vaylix_resp._jobs.service import JobService
    from vaylix_resp._keyless._model import Connection
    from vaylix_resp._scripts.encoded._native import Calls, Cutter
    from vaylix_resp._scripts.runner import Scripts
    from vaylix_server.wire_protocols import CodecEvent, EncodedClient

# Of the memory of a cut. With more, the sizes matter more than the number of commands.
CUT_BYTES_MAX: Final = 64 * 1024
# After scripts have run in vain, so many cuts of their connection are left to the reference.
SKIPPED_CUT_COUNT: Final = 32
# The same after a script on audited keys, which an attempt refuses. It has wasted less.
_SKIPPED_AFTER_AUDIT_COUNT: Final = 8
_ANSWER: Final[type[Answer]] = Answer


class EncodedScripts:
    """What the connections of a server share."""

    def __init__(self, cutter: Cutter, context: Context, service: JobService) -> None:
        self.cut = cutter.cut
        self.context = context
        self.service = service


def new_encoded_scripts(
    scripts: Scripts, service: JobService, payload_bytes_max: int, leading_max: int
) -> EncodedScripts | None:
    """Return None without scripts, or without the native module."""
    if not (scripts.is_enabled and CAN_CONFINE):
        return None
    try:
        native = import_module("vaylix_resp._scripts.encoded._native")
    except ImportError:
        return None
    cutter = native.Cutter(
        scripts.cache,
        scripts_max=_pipeline.SCRIPTS_MAX,
        commands_max=_pipeline.DIRECT_COMMANDS_MAX,
        leading_max=leading_max,
        keys_max=service.shared_keys_max,
        bytes_max=min(CUT_BYTES_MAX, payload_bytes_max),
        value_bytes_max=service.limits.value_bytes_max,
    )
    context = Context(scripts, service.limits, service.edit_gate, native.EncodedBatch)
    return EncodedScripts(cutter, context, service)


class EncodedPipeline:
    """Cuts the jobs of one connection."""

    def __init__(
        self,
        shared: EncodedScripts,
        connection: Connection,
        client: EncodedClient,
        reference: _pipeline.Pipeline,
    ) -> None:
        self.shared = shared
        self.connection = connection
        self.client = client
        self.reference = reference
        self.cuts_to_skip = 0

    def cut(self, data: bytes, offset: int) -> CutJob | None:
        """Return a job for the commands from an offset on; None leaves them to the router."""
        connection = self.connection
        calls = self.shared.cut(data, offset, connection.database, connection.version, self.client)
        if calls is None:
            return None
        if self.cuts_to_skip:
            self.cuts_to_skip -= 1
            return None
        job = CutJob(self, calls)
        self.reference.encoded_bytes = job.memory_bytes
        return job


class CutJob(ScriptJob):
    """A job with the `Pause` of its connection."""

    def __init__(self, owner: EncodedPipeline, calls: Calls) -> None:
        super().__init__(owner.shared.context, owner.connection.client, owner.client, calls)
        self._owner = owner
        self._resume: Resume | None = None

    def submit(self, resume: Resume) -> None:
        """Enter the queue; `resume` ends the `Pause`."""
        self._resume, self.username = resume, self.encoded.username
        self._owner.shared.service.submit_encoded(self)

    def answer(self) -> Iterator[None]:
        """See `ScriptJob`. The reference takes the commands that the worker has not got to."""
        calls, record, resume = self.calls, self.client.record, self._release()
        count: int = calls.answered_count
        names: list[str] = calls.names
        errors, status = calls.errors, self._owner.shared.service.audit_status
        keys = self._keys_of(count - 1)
        for index in range(count):
            if status is not None and index in calls.misses:
                status.record_miss(self.client, names[index])
            else:
                record(names[index], audited(errors.get(index)) if errors else None, keys)
        events: list[CodecEvent] = [_ANSWER(calls.replies)]
        if count < self.step_count:
            events += self._owner.reference.continue_with(self._steps(), count)
        resume(events)
        yield

    def decoded(self) -> Pending:
        """See `EncodedJob`."""
        owner, steps = self._owner, self._steps()
        if self.was_in_vain:
            owner.cuts_to_skip = SKIPPED_CUT_COUNT
        if self.failure is not None:
            index, error = self.failure
            if isinstance(step := steps[index], Script):
                step.failure, step.seconds = error, inf
            else:
                steps[index] = Fixed(step.name, error)
        job, done = owner.reference.adopt(steps, self._release())
        pending = owner.shared.service.new_pending(self.client, job, done)
        pending.username = self.username
        if pending.is_audited:
            owner.cuts_to_skip = _SKIPPED_AFTER_AUDIT_COUNT
        return pending

    def _release(self) -> Resume:
        resume, self._resume = self._resume, None
        assert resume is not None, "a job is answered or decoded once"
        self._owner.reference.encoded_bytes = 0
        return resume

    def _keys_of(self, index: int) -> Iterator[bytes]:
        """Yield the keys of a step. Only a slow job pays for the parsing."""
        yield from getattr(self._steps()[index], "keys", ())

    def _steps(self) -> list[Step]:
        """Parse the calls again. The cache may have lost their sources by now."""
        calls, database = self.calls, self._owner.connection.database
        steps: list[Step] = []
        for index, given in enumerate(commands_in(calls.data)):
            words = with_stored_keys(database, given)
            if (command := find_command(words)) is not None:
                steps.append(Call(command, words))
                continue
            end = 3 + int(words[2])
            script = Script(
                name=calls.names[index],
                runner=self.context.scripts,
                source=calls.sources[index],
                keys=words[3:end],
                arguments=words[end:],
            )
            steps.append(script)
        return steps
