"""Lists of keys, pairs and guards at the limits of their fast paths."""

from __future__ import annotations

import pytest

from vaylix_protocol import ErrorCode, LocalProtocolError, RemoteProtocolError, RevisionGuard
from vaylix_protocol._coordination_fields import GUARDS
from vaylix_protocol._fields import KEYS, PAIRS
from vaylix_protocol._primitives import Reader

lists = pytest.mark.parametrize(
    ("field", "element_of"),
    [
        pytest.param(KEYS, lambda key: key, id="keys"),
        pytest.param(PAIRS, lambda key: (key, b"\xff"), id="pairs"),
        pytest.param(GUARDS, lambda key: RevisionGuard(key, 0), id="absence"),
        pytest.param(GUARDS, lambda key: RevisionGuard(key, 1), id="revision"),
        pytest.param(GUARDS, lambda key: RevisionGuard(key, 0, 0), id="expiry"),
    ],
)


@lists
def test_keys_of_any_length_and_alphabet_are_read_back(field, element_of):
    keys = ["é".encode(), *(b"k" * length for length in (255, 256, 65_535, 0))]
    elements = tuple(map(element_of, keys))
    reader = Reader(field.write(elements))
    assert field.read(reader) == elements
    reader.end()


@lists
def test_an_invalid_key_is_not_written(field, element_of):
    for key, code in (
        (b"\xff", ErrorCode.INVALID_UTF8),
        (bytes(65_536), ErrorCode.CORRUPTED_PAYLOAD),
    ):
        with pytest.raises(LocalProtocolError) as caught:
            field.write((element_of(key),))
        assert caught.value.args == LocalProtocolError.of(code).args
    with pytest.raises(TypeError):
        field.write((element_of("text"),))


@lists
def test_a_list_that_is_cut_anywhere_is_refused(field, element_of):
    data = field.write((element_of(b"key"),))
    for length in range(len(data)):
        with pytest.raises(RemoteProtocolError, match="unexpected end"):
            field.read(Reader(data[:length]))
