"""The form of the runs that a follower forwards, and of the results that the leader returns. Pure.

Commands are encoded as in the log, so writes of the native path stay bytes all the way. So do their
results, as `RunResults.native`. The encoding of other results derives from the `Outcome` union, in
MessagePack:

    None, bool, int, str, bytes     itself
    tuple, list                     [0, items...], [1, items...]
    member of an enum               [name of the enum, name of the member]
    struct                          [name of the struct, fields...]

These names and the order of fields are part of the peer protocol. A field may be appended.
"""

from __future__ import annotations

from enum import Enum
from typing import Final, cast, get_args, get_type_hints

import msgspec

from vaylix_server.access import Principal, UserCommand
from vaylix_server.state.outcomes import Outcome
from vaylix_server.write.origins import Origin
from vaylix_storage.commands import Command
from vaylix_storage.internal import TypedItem

_TUPLE: Final = 0
_LIST: Final = 1


class ForwardedRun(msgspec.Struct, frozen=True, array_like=True):
    """Commands of one connection, or one change of users or roles, and who has asked for them.

    `access_revision` is the state of users and roles under which the follower has admitted them.
    `commands` is an array of them.
    """

    principal: Principal
    access_revision: int
    commands: msgspec.Raw
    has_reads: bool
    change: UserCommand | None
    reservation_id: int = 0
    origin: Origin | None = None


def _named_types(hint: object) -> dict[str, type]:
    """Return the enums and structs that a value of this type can hold, by name."""
    found: dict[str, type] = {}
    parts = get_args(hint)
    if not parts and isinstance(hint, type) and issubclass(hint, (Enum, msgspec.Struct)):
        found[hint.__name__] = hint
        if issubclass(hint, msgspec.Struct):
            hints = get_type_hints(hint)
            parts = tuple(hints[name] for name in hint.__struct_fields__)
    for part in parts:
        for name, kind in _named_types(part).items():
            assert found.get(name, kind) is kind, f"two result types are called {name}"
            found[name] = kind
    return found


RESULT_TYPES: Final = _named_types(Outcome | TypedItem)
_ENCODE: Final = msgspec.msgpack.Encoder().encode
# Decodes a run, but for its commands; raises `msgspec.MsgspecError`.
decode_run: Final = msgspec.msgpack.Decoder(ForwardedRun).decode
_DECODE_COMMANDS: Final = msgspec.msgpack.Decoder(list[Command]).decode


def stream_id(source: int, serial: int) -> int:
    """Return the number, never 0, by which the log names a stream. `source` is random."""
    return (source + serial) % 2**61 + 1


def decode_commands(run: ForwardedRun) -> list[Command]:
    """Decode the commands of a run; raises `msgspec.MsgspecError`."""
    return _DECODE_COMMANDS(run.commands)


def encode_result(result: Outcome) -> bytes:
    """Encode the result of one command."""
    return _ENCODE(_flatten(result))


def decode_result(data: bytes) -> Outcome:
    """Decode the result of one command; raises ValueError for anything else."""
    try:
        return cast("Outcome", _build(msgspec.msgpack.decode(data)))
    except (msgspec.MsgspecError, LookupError, TypeError, RecursionError) as error:
        raise ValueError(f"no result that this node knows: {error}") from None


def _flatten(value: object) -> object:
    if isinstance(value, Enum):
        return (type(value).__name__, value.name)
    if isinstance(value, msgspec.Struct):
        return (type(value).__name__, *map(_flatten, msgspec.structs.astuple(value)))
    if isinstance(value, tuple):
        return (_TUPLE, *map(_flatten, value))
    if isinstance(value, list):
        return (_LIST, *map(_flatten, value))
    return value


def _build(value: object) -> object:
    if not isinstance(value, list):
        return value
    tag, items = value[0], value[1:]
    if tag == _TUPLE:
        return tuple(map(_build, items))
    if tag == _LIST:
        return list(map(_build, items))
    kind = RESULT_TYPES[tag]
    if issubclass(kind, Enum):
        return kind[items[0]]
    assert issubclass(kind, msgspec.Struct)
    return kind(**dict(zip(kind.__struct_fields__, map(_build, items), strict=False)))
