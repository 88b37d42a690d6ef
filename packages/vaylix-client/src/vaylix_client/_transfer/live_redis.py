"""A running Redis or Valkey as a source: the strings of one database, with their expiry.

Keys are mapped as the Redis port maps them, so an application finds them there. No message holds
the URL, since a password with a reserved character can end up in any part of it.
"""

from __future__ import annotations

import re
import time
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import parse_qs, urlsplit

from vaylix_client._transfer.entries import Entry, Source, missing_extra
from vaylix_client.errors import (
    AuthenticationError,
    PermissionDeniedError,
    ServerError,
    configuration_error,
    connect_error,
)
from vaylix_protocol import ErrorCode
from vaylix_protocol.redis_keys import DATABASE_COUNT, PREFIXES, stored_key

try:
    import redis
except ImportError:
    raise missing_extra("Redis", "redis") from None

if TYPE_CHECKING:
    from collections.abc import Iterator


_TIMEOUT_SECONDS: Final = 30
_PAGE_KEYS_MAX: Final = 1000
# Redis does not tell sizes in advance, so each page is sized by the values of the last one.
_PAGE_BYTES: Final = 4 * 1024 * 1024
_TLS_OPTIONS: Final = ("ssl_ca_certs", "ssl_certfile", "ssl_keyfile")
_GONE: Final = "left out, since they expired or were deleted during the import"
# What PTTL and PEXPIRETIME answer.
_NO_EXPIRY, _NO_KEY = -1, -2


@contextmanager
def open_redis(url: str, password: str | None, prefix: bytes) -> Iterator[Source]:
    """Connect and yield the source. A password in the URL wins. Raise `ClientError`."""
    address, database = _parse(url)
    source = Source(name=f"the Redis at {address}")
    client = redis.Redis.from_url(
        url,
        password=password,
        protocol=2,
        socket_timeout=_TIMEOUT_SECONDS,
        socket_connect_timeout=_TIMEOUT_SECONDS,
    )
    with _reported(source.name), client:
        _describe(client, database, source)
        source.entries = _entries(client, database, prefix, source)
        yield source


def _parse(url: str) -> tuple[str, int]:
    with suppress(ValueError):
        parts = urlsplit(url)
        path = re.fullmatch(r"/?|/([0-9]+)/?", parts.path)
        options = set(parse_qs(parts.query, strict_parsing=True))
        allowed = set(_TLS_OPTIONS if parts.scheme == "rediss" else ())
        if "ssl_certfile" not in options:
            allowed.discard("ssl_keyfile")
        if path and parts.hostname and options <= allowed and not parts.fragment:
            database = int(path[1] or 0)
            if database < DATABASE_COUNT:
                return f"{parts.hostname}:{parts.port or 6379}", database
    raise configuration_error(
        f"the source must be redis://[user[:password]@]host[:port][/0 to {DATABASE_COUNT - 1}], "
        f"or rediss:// with the options {', '.join(_TLS_OPTIONS)} (needs ssl_certfile); "
        "put a password with / ? # or @ into VAYLIX_SOURCE_PASSWORD"
    )


@contextmanager
def _reported(name: str) -> Iterator[None]:
    try:
        yield
    except redis.AuthenticationError:
        raise AuthenticationError.of(
            ErrorCode.AUTH_FAILED,
            f"{name} needs another user or password; "
            "use VAYLIX_SOURCE_PASSWORD or --source-password-file",
        ) from None
    except redis.exceptions.NoPermissionError as error:
        raise PermissionDeniedError.of(
            ErrorCode.PERMISSION_DENIED,
            f"{name} answers: {error}; the user needs +@read +@connection on all keys",
        ) from None
    except redis.ResponseError as error:
        # The answer to an unknown command repeats its arguments, also those of AUTH.
        answer = str(error).partition(", with args")[0]
        code = ErrorCode.CLIENT_IO_FAILED.code
        raise ServerError(code, "Source Failure", f"{name} answers: {answer}") from None
    except redis.RedisError as error:
        remedy = (
            "check its address, and whether it needs redis:// or rediss:// "
            f"with the files {', '.join(_TLS_OPTIONS)}"
        )
        raise connect_error(name, str(error).rstrip("."), remedy) from None


def _describe(client: redis.Redis, database: int, source: Source) -> None:
    """Note what INFO tells: the number of keys, and the keys that this import does not see."""
    if database:
        place = PREFIXES[database].decode()
        source.warnings.append(
            f"Redis clients find these keys in database {database}, others below {place}"
        )
    try:
        info: Any = client.info()
    except redis.ResponseError:
        source.warnings.append("INFO was refused, so other databases or nodes may have more keys")
        return
    source.count = info.get(f"db{database}", {}).get("keys")
    if info.get("cluster_enabled"):
        source.warnings.append(
            "the source is one node of a Redis Cluster; import each of the other primaries, too"
        )
    for name, facts in info.items():
        if re.fullmatch(r"db\d+", name) and name != f"db{database}":
            remark = f"left out, since they are in database {name[2:]} (URL with /{name[2:]})"
            source.remarks[remark] = facts["keys"]


def _entries(client: redis.Redis, database: int, prefix: bytes, source: Source) -> Iterator[Entry]:
    try:
        client.execute_command("PEXPIRETIME", "")  # type: ignore[no-untyped-call]
        is_absolute = True
    except redis.ResponseError:
        # Before Redis 7.
        is_absolute = False
    cursor, page_keys = 0, 1
    while True:
        page: Any = client.scan(cursor, count=page_keys)
        cursor, keys = page
        values = _values(client, keys)
        base_ms = 0 if is_absolute else time.time_ns() // 1_000_000
        times = _each(client, b"PEXPIRETIME" if is_absolute else b"PTTL", keys)
        for key, value, ms in zip(keys, values, times, strict=True):
            if value is not None and ms == _NO_KEY:
                source.remarks[_GONE] += 1
            elif value is not None:
                expires_at_ms = 0 if ms == _NO_EXPIRY else base_ms + ms
                yield Entry(stored_key(database, prefix + key), value, expires_at_ms)
        others = [key for key, value in zip(keys, values, strict=True) if value is None]
        for kind in _each(client, b"TYPE", others):
            is_gone = kind in {b"none", b"string"}
            source.remarks[_GONE if is_gone else f"left out, of type {kind.decode()}"] += 1
        if not cursor:
            return
        fitting = _PAGE_BYTES * page_keys // (1 + sum(map(len, filter(None, values))))
        page_keys = max(1, min(fitting, 2 * page_keys, _PAGE_KEYS_MAX))


def _values(client: redis.Redis, keys: list[bytes]) -> list[bytes | None]:
    """Return the value of each key; None for one that is no string."""
    try:
        values: Any = client.mget(keys) if keys else []
    except redis.exceptions.ClusterCrossSlotError:
        values = [value for (value,) in _each(client, b"MGET", keys)]
    return list(values)


def _each(client: redis.Redis, command: bytes, keys: list[bytes]) -> list[Any]:
    """Return the reply to a command for each key, all in one round trip."""
    pipeline = client.pipeline(transaction=False)
    for key in keys:
        pipeline.execute_command(command, key)  # type: ignore[no-untyped-call]
    return pipeline.execute()
