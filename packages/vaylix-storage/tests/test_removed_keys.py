"""Both forms of the table tell their owner which keys have left, and at which revision."""

import pytest

from vaylix_storage import Keyspace
from vaylix_storage import commands as c
from vaylix_storage.encoded import IS_NATIVE
from vaylix_storage.keyspace._table import REMOVAL_BYTES


@pytest.fixture(params=sorted({False, IS_NATIVE}), ids=lambda native: f"native={native}")
def keyspace(request):
    keyspace = Keyspace(native=request.param)
    keyspace.table.has_revisions = True
    keyspace.set_all([b"a", b"b", b"c"], [b""] * 3, 100)
    keyspace.table.removed, keyspace.table.removed_room_bytes = {}, 2 * (REMOVAL_BYTES + 1)
    return keyspace


def test_a_delete_has_its_revision_and_an_expiry_the_last_one_before_its_time(keyspace):
    keyspace.table.revision_lead_ms = 5
    keyspace.apply([c.Del((b"a", b"none")), c.Expire(b"b", 50)], 200, want_results=False)
    keyspace.expire_step(999, 10)
    assert keyspace.table.removed == {b"a": 205 * 1024, b"b": 255 * 1024 - 1}
    assert keyspace.table.removed_room_bytes == 0


def test_the_room_is_negative_once_a_key_is_missing(keyspace):
    keyspace.apply([c.Del((b"a", b"b", b"c"))], 200, want_results=False)
    assert list(keyspace.table.removed) == [b"a", b"b"]
    assert keyspace.table.removed_room_bytes < 0
