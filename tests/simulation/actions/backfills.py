"""The backup is turned on again after a bulk job, and its store has a fault during the backfill."""

import asyncio
import errno
import json

from simulation import invariants, restores
from simulation.actions.backups import write_filler
from simulation.actions.registry import action, skip_unless
from simulation.node import waiting_tool
from simulation.reached import State, reach
from simulation.rules import eventually, require
from simulation.timeouts import timeouts
from simulation.world import threads
from simulation.world.disk_faults import disk_faults, os_error

# A fault lasts this much longer than the wait for the new write.
_EXTRA_SECONDS = 8
# The backfill has closed its gap, so it keeps its space for this long.
_KEPT_SECONDS = 60
# A gap with fewer bytes of backfills keeps them, also in a full store.
_DELETED_BYTES_MIN = 1024 * 1024


@action(weight=0.3, needs_writes=True)
async def backfill_to_slow_store(site, _node):
    await _backfill(site, lambda _: threads.sleep(timeouts.upload_seconds + _EXTRA_SECONDS))


@action(weight=0.3, needs_writes=True)
async def backfill_to_full_store(site, _node):
    seconds = _KEPT_SECONDS + timeouts.upload_seconds

    def fill(size_bytes):
        # The gap is small if the log has lost the job. The node then has no space to give up.
        if size_bytes >= _DELETED_BYTES_MIN:
            disk_faults.fill("backup", seconds + _EXTRA_SECONDS, free_bytes=0)

    await _backfill(site, fill, seconds)


@action(weight=0.3, needs_writes=True)
async def backfill_to_failing_store(site, _node):
    """The error passes, so the backfill must go on without a restart."""

    def fail(_size_bytes):
        raise os_error(errno.EIO)

    await _backfill(site, fail, restarts=False)


async def _backfill(site, fault, upload_seconds=None, *, restarts=True):
    def disturb(size_bytes):
        reach(State.FAULT_IN_BACKFILL)
        fault(size_bytes)

    nodes = site.running
    skip_unless(nodes == site.ready)
    async with site.workload.paused():
        await invariants.check(site)
        before = site.checkpoints[-1]
        await _run_job_without_backup(site, nodes)
        disk_faults.before_backfill = disturb
        await site.start(*nodes)
        await asyncio.sleep(1)
        await _new_write_is_backed_up(site, upload_seconds or timeouts.upload_seconds)
        # The restart interrupts the backfill. It is also the remedy after a full store.
        restarted = nodes if restarts else ()
        site.kill(*restarted)
        disk_faults.before_backfill = None
        await invariants.faults_end(site)
        await site.start(*restarted)
        await invariants.check(site)
        await asyncio.sleep(timeouts.upload_seconds)
        has_whole_logs = all(any(node.directory.glob("wal/1-*.wal")) for node in nodes)
        if has_whole_logs and before in restores.checkpoints_in_backup(site, before.time):
            restores.backup_has_no_gap(site, before)


async def _run_job_without_backup(site, nodes):
    await site.stop(*nodes)
    backup = {name: site.flags.pop(name) for name in ("backup-url", "backup-key-file")}
    await site.start(*nodes)
    await eventually(site.find_leader)
    await write_filler(site, count=25)
    await site.stop(*nodes)
    site.flags |= backup


async def _new_write_is_backed_up(site, seconds):
    value = str(next(site.numbers))
    await site.tell_leader(f"set probe {value}")
    await asyncio.sleep(seconds)
    export = await waiting_tool("backup", "export", *site.backup_flags, "--prefix", "probe")
    found = {line["key"]: line["value"] for line in map(json.loads, export.splitlines())}
    require(found.get("probe") == value, "a backfill delays no new write", found, "not", value)
