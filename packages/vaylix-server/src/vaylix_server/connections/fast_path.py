"""The fast path: checks and splits runs of GETs and SETs without options, nearly all traffic.

The connection delivers such a run in columns: ids, keys, values.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_protocol import PLAIN_SET_BYTES, GetRun, SetRun
from vaylix_server.connections.flow_control import WEIGHT_BYTES
from vaylix_server.write.run import payload_bytes

if TYPE_CHECKING:
    from vaylix_server.limits.quotas import Limits

__all__ = ["GETS_PER_STEP_MAX", "OUT_BYTES_MAX", "fits", "split_gets", "split_sets"]

# Replies are handed to the transport at this size: it reports whether the client reads them.
OUT_BYTES_MAX: Final = 256 * 1024
# With values of the largest size, this takes 16 MiB of memory.
GETS_PER_STEP_MAX: Final = 64


def fits(run: GetRun | SetRun, limits: Limits) -> bool:
    """Return whether all keys and values are within their quotas."""
    # Loops, since compiled ones are several times quicker than `max(map(len, ...))`.
    bytes_max = limits.key_bytes_max
    for key in run.keys:
        if len(key) > bytes_max:
            return False
    if type(run) is SetRun:
        bytes_max = limits.value_bytes_max
        for value in run.values:
            if len(value) > bytes_max:
                return False
    return True


def split_gets(run: GetRun, count: int) -> tuple[GetRun, GetRun | None]:
    """Return the first `count` GETs, and the rest."""
    if len(run.keys) <= count:
        return run, None
    rest = GetRun(run.request_ids[count:], run.keys[count:])
    return GetRun(run.request_ids[:count], run.keys[:count]), rest


def split_sets(run: SetRun, capacity: int) -> tuple[SetRun, SetRun | None]:
    """Return the SETs that the session may have in flight, and the rest.

    `capacity` is the weight left for it, at least 1; it is exceeded by one request at most.
    """
    if len(run.keys) == 1 or len(run.keys) + payload_bytes(run) // WEIGHT_BYTES <= capacity:
        return run, None
    bytes_so_far = 0
    for count, key in enumerate(run.keys):
        if count + bytes_so_far // WEIGHT_BYTES >= capacity:
            first = SetRun(run.request_ids[:count], run.keys[:count], run.values[:count])
            return first, SetRun(run.request_ids[count:], run.keys[count:], run.values[count:])
        bytes_so_far += PLAIN_SET_BYTES + len(key) + len(run.values[count])
    return run, None
