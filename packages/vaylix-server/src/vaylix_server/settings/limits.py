"""Request, memory and rate limits."""

from __future__ import annotations

from dataclasses import InitVar, dataclass, field, fields, replace
from typing import TYPE_CHECKING, Final, Self

from vaylix_server.errors import SettingsError
from vaylix_server.settings.kinds import (
    U32,
    U64,
    Number,
    setting,
)

if TYPE_CHECKING:
    from collections.abc import Mapping


class _Default(int):
    """Tells the constructor that a limit was not given. No instance of the settings holds one."""

    __slots__ = ()


@dataclass(frozen=True, kw_only=True)
class Limits:
    """Request, memory and rate limits."""

    max_request_payload_bytes: int = field(
        default=_Default(1_048_576),
        metadata=setting(
            Number(1, 8_388_608),
            "Maximum size of a request payload; a larger one closes the connection.",
        ),
    )
    max_key_bytes: int = field(
        default=1024,
        metadata=setting(Number(1, 65_535), "Maximum length of a key, name or pattern."),
    )
    max_value_bytes: int = field(
        default=_Default(262_144),
        metadata=setting(Number(1, 8_388_608), "Maximum length of a value, password or path."),
    )
    max_keys_per_batch: int = field(
        default=_Default(256),
        metadata=setting(Number(1, 65_535), "Maximum number of keys in one MGET, DEL or MSET."),
    )
    max_transaction_queue_len: int = field(
        default=_Default(128),
        metadata=setting(
            Number(2, 65_536), "Maximum number of commands in a transaction, counting MULTI."
        ),
    )
    transaction_max_seconds: int = field(
        default=30,
        metadata=setting(Number(1, U32), "Time after which an open transaction is discarded."),
    )
    max_memory_bytes: int | None = field(
        default=None,
        metadata=setting(
            Number(1, U64),
            "Process memory at which writes that add data are rejected; unset means 90 % of the "
            "container's limit.",
        ),
    )
    requests_per_second: int | None = field(
        default=None,
        metadata=setting(
            Number(1, U32), "Request rate limit of each connection; unset means no limit."
        ),
    )
    request_burst: int | None = field(
        default=None,
        metadata=setting(
            Number(1, U32), "Burst size of the rate limit, in requests; unset means twice the rate."
        ),
    )
    # The limits that the operator has not set. It is no setting, and `replace` passes it on.
    _unset: InitVar[frozenset[str]] = frozenset()

    def __post_init__(self, _unset: frozenset[str]) -> None:
        """Note the limits that are not set, and make all whole numbers plain integers."""
        unset = frozenset(
            name
            for name, default in _PORT_DEFAULTS.items()
            if (value := getattr(self, name)) is default or (name in _unset and value == default)
        )
        object.__setattr__(self, "_unset", unset)
        # Compiled code refuses 1e6 for an integer, and msgspec refuses a subclass.
        for one in fields(self):
            value = getattr(self, one.name)
            is_whole = isinstance(value, int) or (isinstance(value, float) and value.is_integer())
            if is_whole and isinstance(one.metadata.get("kind"), Number):
                object.__setattr__(self, one.name, int(value))

    @property
    def burst(self) -> int:
        """Capacity of the token bucket, in requests."""
        return self.request_burst or 2 * (self.requests_per_second or 1)

    def with_defaults(self, limits: Mapping[str, int]) -> Self:
        """Return the settings of a port whose protocol has these default limits.

        A limit that the operator has set holds there, too. One that was raised never lowers the
        default of the port.
        """
        own = {
            name: limit
            for name, limit in limits.items()
            if name in vars(self)["_unset"]
            or _PORT_DEFAULTS.get(name, limit) < getattr(self, name) < limit
        }
        return replace(self, _unset=vars(self)["_unset"], **own)

    def check(self) -> None:
        """Refuse settings that contradict each other."""
        if self.request_burst is not None and self.requests_per_second is None:
            raise SettingsError("--request-burst requires --requests-per-second")


# The limits for which a wire protocol may have other defaults, with those of VTP2.
_PORT_DEFAULTS: Final[Mapping[str, int]] = {
    one.name: one.default for one in fields(Limits) if isinstance(one.default, _Default)
}


def check_default_limits(limits: Mapping[str, int]) -> None:
    """Raise ValueError unless a wire protocol may have these defaults."""
    kinds = {one.name: one.metadata["kind"] for one in fields(Limits) if one.name in _PORT_DEFAULTS}
    for name, limit in limits.items():
        if name not in kinds:
            raise ValueError(f"default_limits names {name}, and may name {', '.join(kinds)}")
        kinds[name].parse(str(limit))
