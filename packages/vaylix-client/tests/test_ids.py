from __future__ import annotations

from itertools import islice
from uuid import RFC_4122, UUID

import pytest

from vaylix_client._base.ids import request_ids


@pytest.mark.parametrize("seed", [0, 5, 2**61 - 1, 2**73 - 1])
def test_ids_are_ascending_version_7_uuids_of_the_time_of_their_connection(seed: int) -> None:
    made = list(islice(request_ids(0x0198C0DE0000, seed), 300))
    assert made == sorted(set(made))
    for uuid in (UUID(bytes=each) for each in made):
        assert (uuid.version, uuid.variant, uuid.int >> 80) == (7, RFC_4122, 0x0198C0DE0000)


def test_each_bit_of_the_seed_changes_the_ids() -> None:
    assert len({next(request_ids(0, 1 << bit)) for bit in range(73)}) == 73
