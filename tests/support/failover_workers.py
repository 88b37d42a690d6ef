"""Workers that know each result beforehand, since nobody else writes their keys."""

from __future__ import annotations

import itertools
import random
from dataclasses import dataclass, field
from typing import NamedTuple

from support.failover_clients import Call, Failure, WrongResultError

LARGE_BYTES = 100_000


class Request(NamedTuple):
    """Each call is a verb, and the key: the worker's counter, register or hash."""

    name: str
    form: str
    calls: tuple[str, ...]
    weight: int = 4
    size: int = 0


_COUNT = ("get counter", "incr counter", "get counter")
REQUESTS = (
    Request("write", "single", ("incr counter",), weight=8),
    Request("read", "single", ("get counter",), weight=2),
    Request("large write", "single", ("set register",), weight=1, size=LARGE_BYTES),
    Request("large read", "single", ("get register",), weight=1),
    Request("pipeline", "pipeline", ("get counter", "incr counter")),
    Request("long pipeline", "pipeline", (*_COUNT, "incr counter", "get counter")),
    Request(
        "large pipeline",
        "pipeline",
        ("get register", "set register", "incr counter"),
        weight=1,
        size=LARGE_BYTES,
    ),
    Request("listing", "listing", ("read_prefix_page counter", "incr counter"), weight=2),
    Request("transaction", "transaction", _COUNT),
    Request("atomic", "atomic", _COUNT),
    Request("failing transaction", "failing transaction", _COUNT),
    Request("watched transaction", "watched transaction", _COUNT, weight=2),
    Request("script in a transaction", "queued script", _COUNT, weight=2),
    # Each call is a transaction or a script of its own.
    Request("pipeline of transactions", "transactions", ("incr counter", *_COUNT)),
    Request("pipeline of scripts", "scripts", ("incr counter", *_COUNT)),
)
# The Redis port also counts in a field of a hash.
HASH_REQUESTS = tuple(
    each._replace(
        name=f"{each.name} on a hash",
        calls=tuple(call.replace("counter", "hash") for call in each.calls),
    )
    for each in REQUESTS
    if all(call.endswith("counter") for call in each.calls)
)
# A write that was given up shows if it overwrites the next one.
OVERWRITES = (
    Request("overwrite", "single", ("set register",)),
    Request("read", "single", ("get register",), weight=1),
)


@dataclass
class Key:
    """The numbers that a key can have: one, unless the outcome of a write is unknown."""

    name: str
    possible: set[int] = field(default_factory=lambda: {0})
    has_had_doubt: bool = False

    def apply(self, call: Call, outcome: int | Failure) -> None:
        """Follow a call; raise if its result is impossible."""
        after = {
            "set": {call.number},
            "incr": {number + 1 for number in self.possible},
        }.get(call.verb, self.possible)
        if not isinstance(outcome, Failure):
            if outcome not in after:
                raise WrongResultError(f"{call.verb} {self.name} gives {outcome}, not {after}")
            self.possible = after
        elif not outcome.is_certain and call.is_write:
            self.possible = self.possible | after
            self.has_had_doubt = True


class Worker:
    """Sends one request at a time through a client, which other workers may share.

    After an unknown outcome it goes on with a new key, so that a write which arrives late stays
    visible. If its client gives calls up, it first overwrites the old key once.
    """

    _key_numbers = itertools.count()

    def __init__(self, client, seed: float, keys: dict[str, Key], forms: tuple[str, ...]) -> None:
        self._client = client
        self.chance = random.Random(seed)
        offered = OVERWRITES if client.gives_up else REQUESTS
        if client.protocol == "resp":
            offered += HASH_REQUESTS
        self._requests = [each for each in offered if each.form in forms]
        self._all_keys = keys
        self._keys: dict[str, Key] = {}
        self._numbers = itertools.count(1)

    def choose(self) -> Request:
        return self.chance.choices(self._requests, [each.weight for each in self._requests])[0]

    async def send(self, request: Request) -> list[tuple[Call, int | Failure]]:
        """Return each call with its outcome; raises `WrongResultError`."""
        verbs, roles = zip(*map(str.split, request.calls), strict=True)
        keys = [self._key(role) for role in roles]
        calls = [
            Call(verb, key.name, next(self._numbers), request.size)
            if verb == "set"
            else Call(verb, key.name, min(key.possible))
            for verb, key in zip(verbs, keys, strict=True)
        ]
        try:
            outcomes = await self._client.run(request.form, calls)
            for key, call, outcome in zip(keys, calls, outcomes, strict=True):
                key.apply(call, outcome)
        except WrongResultError:
            # One fault is reported once.
            for role in set(roles):
                del self._all_keys[self._keys.pop(role).name]
            raise
        for role, key in list(self._keys.items()):
            if key.has_had_doubt and (len(key.possible) == 1 or not self._client.gives_up):
                del self._keys[role]
        return list(zip(calls, outcomes, strict=True))

    def _key(self, role: str) -> Key:
        if role not in self._keys:
            # No name is the prefix of another.
            name = f"{self._client.name.replace(' ', '-')}/{next(self._key_numbers)}/{role}"
            self._keys[role] = self._all_keys[name] = Key(name)
        return self._keys[role]
