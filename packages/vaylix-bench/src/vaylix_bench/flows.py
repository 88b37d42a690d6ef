"""Workloads of several requests each, through the client that applications use."""

from __future__ import annotations

import asyncio
import json
import random
import secrets
import time
from functools import partial
from typing import TYPE_CHECKING, Final

import vaylix_client
from vaylix_bench.plan import Plan, Workload
from vaylix_bench.sharing import refuse_foreign_keys

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from vaylix_bench.leader import Leader
    from vaylix_bench.tally import Tally
    from vaylix_client import Client


_SEED: Final = 0x5EED
# Unknown to others, since an interrupted run leaves its users behind.
_PASSWORD: Final = f"a1{secrets.token_hex(16)}"


async def run_flows(plan: Plan, leader: Leader, tally: Tally) -> None:
    """Let each connection do one operation after the other until the time is over."""
    end = tally.start() + plan.duration_seconds
    await asyncio.gather(
        *(_work(plan, leader, tally, worker, end) for worker in range(plan.connections))
    )


async def _work(plan: Plan, leader: Leader, tally: Tally, worker: int, end: float) -> None:
    async with await vaylix_client.connect(leader.url, **leader.options) as client:
        flow = _FLOWS[plan.workload](client, plan, worker)
        number = 0
        while (started := time.perf_counter()) < end:
            try:
                await flow(number)
                tally.completed += 1
            except vaylix_client.ClientError as error:
                tally.failed += 1
                tally.note_error(str(error))
            tally.latencies.add(time.perf_counter() - started)
            number += 1


def _transactions(client: Client, plan: Plan, worker: int) -> Callable[[int], Awaitable[None]]:
    draw, value = random.Random(_SEED + worker), "v" * plan.value_size  # noqa: S311

    async def flow(_number: int) -> None:
        async with client.transaction() as transaction:
            for _ in range(4):
                transaction.set(f"bench-tx-{draw.randrange(plan.keyspace):06}", value)

    return flow


def _restores(client: Client, plan: Plan, worker: int) -> Callable[[int], Awaitable[None]]:
    async def flow(number: int) -> None:
        key = f"backup:{worker % plan.keyspace}:stable"
        await client.set(key, f"{'v' * plan.value_size}:{number}")
        dump = await client.backup()
        # A scan lacks the keys that the user may not read, and those written since the start.
        refuse_foreign_keys(entry["key"] for entry in json.loads(dump)["entries"])
        await client.restore_check(dump)
        # RESTORE takes no condition, so it would undo any write of others since the dump.
        if plan.is_managed:
            await client.restore(dump)

    return flow


def _churn(client: Client, _plan: Plan, worker: int) -> Callable[[int], Awaitable[None]]:
    async def flow(number: int) -> None:
        user, role = f"bench-user-{worker}-{number}", f"bench-role-{worker}-{number}"
        pattern = f"bench:{worker}:*"
        for step in (
            partial(client.create_user, user, _PASSWORD),
            partial(client.create_role, role),
            partial(client.grant_permission, "read", role, pattern=pattern),
            partial(client.grant_role, role, user),
            partial(client.show_grants_for_user, user),
            partial(client.revoke_role, role, user),
            partial(client.revoke_permission, "read", role, pattern=pattern),
            partial(client.drop_role, role),
            partial(client.drop_user, user),
        ):
            await step()

    return flow


_FLOWS: Final = {
    Workload.TRANSACTION_FLOW: _transactions,
    Workload.BACKUP_RESTORE: _restores,
    Workload.AUTH_RBAC_CHURN: _churn,
}
