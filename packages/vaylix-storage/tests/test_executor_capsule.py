"""The exported executor has the C interface that `vaylix_storage.encoded` describes."""

import ctypes as ct

import msgspec
import pytest

from vaylix_storage import commands as c
from vaylix_storage import encoded

pytestmark = pytest.mark.skipif(
    not encoded.IS_NATIVE, reason="the native module is not built here, or VAYLIX_PURE is set"
)


class Slice(ct.Structure):
    _fields_ = (("data", ct.POINTER(ct.c_char)), ("size", ct.c_size_t))


class Entry(ct.Structure):
    _fields_ = (("value", Slice), ("expires_at_ms", ct.c_uint64), ("kind", ct.c_uint8))


def slice_of(data):
    return Slice(ct.create_string_buffer(data), len(data))


def bytes_of(view):
    return view.data[: view.size] if view.data else None


REFUSED = (0, b"old", 0, None)


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        (c.Get(b""), (1, b"old", 0, b"\2\0\0\0\3old")),
        (c.Expire(b"", 5), (2, b"old", 1005, b"\3\1")),
        (c.Set(b"", b"new"), (3, b"new", 0, b"\0")),
        (c.GetDel(b""), (3, None, 0, b"\2\0\0\0\3old")),
        (c.Incr(b""), REFUSED),
        (c.Get(b"k"), REFUSED),
        (c.Del((b"", b"k")), REFUSED),
        (c.Rename(b"", b"k"), REFUSED),
        (c.Exec((c.Get(b""),)), REFUSED),
        ("no command", REFUSED),
    ],
)
def test_the_executor_applies_a_command_to_the_entry_of_its_caller(command, expected):
    unwrap = ct.PYFUNCTYPE(ct.c_void_p, ct.py_object, ct.c_char_p)(
        ("PyCapsule_GetPointer", ct.pythonapi)
    )
    signature = ct.PYFUNCTYPE(ct.c_int, Slice, ct.c_uint64, ct.POINTER(Entry), ct.POINTER(Slice))
    execute = signature(unwrap(encoded.executor_capsule(), b"vaylix_storage.execute.1"))
    entry, result = Entry(slice_of(b"old")), Slice()
    effect = execute(slice_of(msgspec.msgpack.encode(command)), 1000, entry, result)
    assert (effect, bytes_of(entry.value), entry.expires_at_ms, bytes_of(result)) == expected
