"""Random commands on a few keys, to compare two things that should do the same."""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_storage import commands as c

if TYPE_CHECKING:
    import random
    from collections.abc import Sequence


_VALUES = (b"7", b"-1", b"text", b"", b"\0\xff" * 40)


def random_command(
    chance: random.Random,
    keys: Sequence[bytes],
    *,
    with_revisions: bool = False,
    with_exec_each: bool = False,
    with_kinds: bool = False,
) -> c.Command:
    """Return a random command on some of `keys`, or a transaction of several.

    Each option adds commands to choose from:

    - `with_revisions`: `Read`, `Atomic`, `Add` and `ExpireAt`.
    - `with_exec_each`: `ExecEach`, and commands that it can hold but `Exec` cannot.
    - `with_kinds`: `SetTyped`.
    """
    if with_kinds and chance.random() < 0.2:
        expires_at_ms = chance.choice((None, 0, 1, c.U64_MAX))
        typed = c.SetTyped(chance.choice(keys), chance.choice(_VALUES), 1, expires_at_ms)
        return chance.choice((typed, c.Exec((typed, _simple(chance, keys)))))
    if with_exec_each and chance.random() < 0.3:
        parts = [chance.choice((_each_part, _simple))(chance, keys) for _ in range(4)]
        each = c.ExecEach(tuple([part for part in parts if not isinstance(part, c.Ping)]))
        return chance.choice((_each_part(chance, keys), each, c.Bounded(each, 100)))
    if with_revisions and chance.random() < 0.4:
        return _with_revisions(chance, keys)
    if chance.random() < 0.2:
        return c.Exec(tuple(_simple(chance, keys) for _ in range(chance.randrange(5))))
    if chance.random() < 0.1:
        return c.Bounded(c.GetDel(chance.choice(keys)), chance.choice((5, 100)))
    return _simple(chance, keys)


def _with_revisions(chance: random.Random, keys: Sequence[bytes]) -> c.Command:
    key, other = chance.choice(keys), chance.choice(keys)
    add = c.Add(key, chance.choice((1, -3, 2**63 - 1)), chance.choice((None, 0, 40)))
    expire_at = c.ExpireAt(key, chance.choice((1, c.U64_MAX)))
    guard = chance.choice((c.RevisionGuard(key, 0), c.ValueGuard(key, chance.choice(_VALUES))))
    parts = [part for _ in range(3) if not isinstance(part := _simple(chance, keys), c.Ping)]
    once = c.Once(other, 40, chance.choice((b"one", b"another")))
    commands: tuple[c.Command, ...] = (
        add,
        expire_at,
        c.Read((key, other)),
        c.Atomic((), (*parts, add)),
        c.Atomic((guard,), (*parts, expire_at)),
        c.Atomic((guard,), (add,), None if other == key else once),
    )
    return chance.choice(commands)


def _each_part(chance: random.Random, keys: Sequence[bytes]) -> c.EachPart:
    key, value = chance.choice(keys), chance.choice(_VALUES)
    time_ms, condition = chance.choice((0, 30, c.U64_MAX)), chance.choice(list(c.ExpireCondition))
    commands: tuple[c.EachPart, ...] = (
        c.Append(key, value, 100),
        c.SetRange(key, value, 100, chance.choice((0, 2, 50))),
        c.ExpireIf(key, time_ms, chance.random() < 0.3, condition),
        c.Stat((key, chance.choice(keys))),
        c.StrLen(key),
    )
    return chance.choice(commands)


def _simple(chance: random.Random, keys: Sequence[bytes]) -> c.AtomicPart | c.Ping:
    key, other, value = chance.choice(keys), chance.choice(keys), chance.choice(_VALUES)
    ttl_ms = chance.choice((None, 0, 40, c.U64_MAX))
    options = c.SetOptions(
        chance.choice(list(c.SetCondition)),
        ttl_ms,
        chance.random() < 0.3,
        chance.random() < 0.5,
        chance.choice((None, None, 1, 2)),
    )
    commands: tuple[c.AtomicPart | c.Ping, ...] = (
        c.Set(key, value),
        c.Set(key, value, options),
        c.SetNx(key, value),
        c.GetDel(key),
        c.GetEx(key, ttl_ms, chance.random() < 0.5),
        c.Del((key, other)),
        c.MSet(((key, value), (other, b"9"))),
        c.Incr(key),
        c.Decr(key),
        c.Expire(key, chance.choice((0, 30, 5000))),
        c.Persist(key),
        c.Rename(key, other),
        c.RenameNx(key, other),
        c.Get(key),
        c.Exists(key),
        c.MGet((key, other)),
        c.Ttl(key),
        c.Ping(b"hello"),
    )
    return chance.choice(commands)
