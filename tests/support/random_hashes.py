"""Stored hashes, valid and malformed, and random log commands on their fields."""

import msgspec

from vaylix_protocol.hashes import encode_hash
from vaylix_storage import commands as c

NAMES = (b"", b"n" * 300, *(b"f%d" % number for number in range(400)))
_VALUES = (b"", b"1", b"9", b"-10", b"007", b"%d" % (2**63 - 1), b"x" * 255, b"y" * 1100)
_encode = msgspec.msgpack.encode
_PAGE = _encode({b"f0": b"1"})
_CROWDED = _encode(dict.fromkeys(NAMES[2:135], b"1"))

VALID = (
    *(encode_hash(dict.fromkeys(NAMES[2 : 2 + count], b"1")) for count in (1, 15, 128, 140)),
    # No writer of the project makes these, and SET_TYPED accepts them.
    _CROWDED,
    _encode(([0], [_PAGE])),
    b"\x92\xdc\0\1\xd0\0\x91\xc5\0\x08" + _PAGE,
)
MALFORMED = (
    *(b"", b"7", b"\x80", b"\x92", b"\x92\x90\x90", b"\xdf\xff\xff\xff\xff", b"\x81\xa2f0\xa11"),
    *(_PAGE[:-1], _PAGE + b"\0", b"\xde\0\1" + _PAGE[1:], b"\x81\xc5\0\2f0\xc4\0"),
    *(_encode((starts, [_PAGE] * 2)) for starts in ([0], [1, 2], [0, 0], [0, -1], [0, 2**32])),
    *(_encode(([0.0], [_PAGE])), _encode(([0], ["text"])), _encode(([0], [_PAGE])) + b"\0"),
)
# Commands work on these as far as they can: a name twice, fields in the wrong page, a bad page.
IRREGULAR = (
    b"\x82" + _PAGE[1:] * 2,
    *(_encode(([0, start], [_CROWDED] * 2)) for start in (2**30, 3 * 2**30)),
    _encode(([0, 2**31], [_PAGE, b"\x81"])),
    b"\x92\x92\0\xd1\1\0" + _encode([_PAGE] * 2),
)


def map_command(chance, keys):
    key, pool = chance.choice(keys), NAMES[: chance.choice((5, 5, 150, len(NAMES)))]
    names = tuple(chance.choices(pool, k=chance.choice((0, 1, 1, 1, 1, 2, 3, 70))))
    pairs = tuple((name, chance.choice(_VALUES[: 5 if len(names) > 3 else 9])) for name in names)
    bytes_max, delta = chance.choice((30, 1200, 2**16, 2**16)), chance.choice((1, -11, -(2**63)))
    return chance.choice(
        (
            *(c.MapSet(key, pairs, bytes_max, if_absent) for if_absent in (False, False, True)),
            c.MapAdd(key, chance.choice(pool), bytes_max, delta),
            c.MapDel(key, pool[1:] if chance.random() < 0.1 else names),
            *(c.MapGet(key, names), c.MapLen(key)),
        )
    )


def hash_command(chance, keys):
    """Return a command on fields, or a transaction with some that may be rolled back."""
    if chance.random() < 0.7:
        return map_command(chance, keys)
    key, other = chance.choice(keys), chance.choice(keys)
    others = (c.Expire(key, 9000), c.Persist(key), c.Rename(key, other), c.Del((key,)))
    parts = [map_command(chance, keys) for _ in range(4)]
    parts.insert(chance.randrange(5), chance.choice(others))
    transaction = c.ExecEach((*parts, c.MapGet(key, (b"f0",))))
    return c.Bounded(transaction, chance.choice((45, 2**20)))
