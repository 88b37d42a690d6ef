"""A running Redis or Valkey as a source: the strings and hashes of one database, with their expiry.

Keys are mapped as the Redis port maps them, so an application finds them there. No message holds
the URL, since a password with a reserved character can end up in any part of it.

The hashes come in a second scan, so that they take no memory that the strings need.

A SCAN cursor holds only in the process that gave it, so the import fails if another one answers.
It does not begin again by itself: a Redis that has restarted may have lost its keys.
"""

from __future__ import annotations

import re
import time
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import parse_qs, urlsplit

from msgspec.structs import replace

from vaylix_client._base.tls_files import checked_pem, load_chain, verifying_context
from vaylix_client._transfer.entries import (
    EXPIRING_FIELDS,
    ONLY_STRINGS,
    Entry,
    Omission,
    Source,
    missing_extra,
    of_type,
)
from vaylix_client.errors import (
    AuthenticationError,
    PermissionDeniedError,
    ServerError,
    configuration_error,
    connect_error,
)
from vaylix_protocol import FRAME_BYTES_MAX, ErrorCode, hashes
from vaylix_protocol.redis_keys import DATABASE_COUNT, PREFIXES, stored_key

try:
    import redis
except ImportError:
    raise missing_extra("Redis", "redis") from None

if TYPE_CHECKING:
    from collections.abc import Container, Iterator
    from socket import socket


_TIMEOUT_SECONDS: Final = 30
_PAGE_KEYS: Final = 1000
_FETCH_BYTES: Final = 4 * 1024 * 1024
# Redis does not tell the bytes of a hash, so these counts bound what is fetched at once.
_FETCH_HASHES, _FETCH_FIELDS = 64, b"128"
# For a user who may not run STRLEN.
_ASSUMED_VALUE_BYTES: Final = 64 * 1024
# The header: magic, encoding, three unused bytes and the cached cardinality.
_HYPERLOGLOG: Final = re.compile(rb"HYLL[\0\1]\0{3}.{8}", re.DOTALL)
_TLS_OPTIONS: Final = ("ssl_ca_certs", "ssl_certfile", "ssl_keyfile")
_GONE: Final = "left out, since they expired or were deleted during the import"
_NO_COMMAND: Final = "left out, of type hash, since the user may not run"
# What PTTL, PEXPIRETIME and HPEXPIRETIME answer.
_NO_EXPIRY, _NO_KEY = -1, -2


@contextmanager
def open_redis(
    url: str, password: str | None, prefix: bytes, kinds: Container[int], *, allows_stale: bool
) -> Iterator[Source]:
    """Connect and yield the source. A password in the URL wins. Raise `ClientError`."""
    address, database = _parse(url)
    source = Source(name=f"the Redis at {address}")
    check = _SourceCheck(source, allows_stale=allows_stale)
    client = redis.Redis.from_url(
        url,
        password=password,
        protocol=2,
        connection_class=_TlsConnection if url.startswith("rediss:") else redis.Connection,
        redis_connect_func=check.on_connect,
        socket_timeout=_TIMEOUT_SECONDS,
        socket_connect_timeout=_TIMEOUT_SECONDS,
    )
    with _reported(source.name), client:
        fields_expire = _describe(client, database, source)
        is_absolute = _has_absolute_expiry(client)

        def read() -> Iterator[Entry]:
            yield from _all_strings(client, source, is_absolute=is_absolute)
            if hashes.KIND in kinds and source.omissions.pop(of_type("hash"), 0):
                for keys in _pages(client):
                    yield from _hashes(
                        client, keys, source, is_absolute=is_absolute, fields_expire=fields_expire
                    )
            check.at_end(client)

        source.entries = (
            replace(entry, key=stored_key(database, prefix + entry.key)) for entry in read()
        )
        yield source


class _TlsConnection(redis.SSLConnection):
    """Uses the TLS rules of this client; redis-py has no argument for a context."""

    def _wrap_socket_with_ssl(self, sock: socket) -> socket:
        # As in redis-py, `ssl_ca_certs` adds to the CAs of the system.
        context = verifying_context(None)
        if self.ca_certs:
            context.load_verify_locations(checked_pem(self.ca_certs))
        if self.certfile:
            load_chain(context, self.certfile, self.keyfile, password=None)
        return context.wrap_socket(sock, server_hostname=self.host)


class _SourceCheck:
    """Raises `ServerError` if the source is another process than at first, or a stale replica."""

    def __init__(self, source: Source, *, allows_stale: bool) -> None:
        self._source = source
        self._allows_stale = allows_stale
        self._has_connected = False
        self._run_id: bytes | None = None

    def on_connect(self, connection: Any) -> None:  # noqa: ANN401 - its methods have no types
        """Log in and check. redis-py replaces a closed connection without raising an error."""
        connection.on_connect()
        info = _info(connection)
        if not self._has_connected:
            self._has_connected, self._run_id = True, info.get(b"run_id")
        elif self._run_id is None:
            raise self._interrupted("has closed the connection, and may have restarted")
        self._check(info)

    def at_end(self, client: redis.Redis) -> None:
        """Check again: a proxy can fail over, and a replica lose its link, on one connection."""
        with _connection_of(client) as connection:
            self._check(_info(connection))

    def _check(self, info: dict[bytes, bytes]) -> None:
        if info.get(b"run_id") != self._run_id:
            raise self._interrupted("has restarted or failed over")
        if info.get(b"master_link_status", b"up") == b"up":
            return
        why = f"{self._source.name} is a replica without a link to its primary, and may lack keys"
        if not self._allows_stale:
            raise _failure(f"{why}; import the primary, or use --allow-stale-replica")
        if why not in self._source.warnings:
            self._source.warnings.append(why)

    def _interrupted(self, what: str) -> ServerError:
        return _failure(
            f"{self._source.name} {what} during the import, so keys may be missing; "
            "check that it still has its data, and repeat the import"
        )


def _info(connection: Any) -> dict[bytes, bytes]:  # noqa: ANN401 - its methods have no types
    """Return the fields of INFO; none if it is refused."""
    connection.send_command("INFO")
    try:
        return dict(re.findall(rb"(?m)^(\w+):(\S*)", connection.read_response()))
    except redis.ResponseError:
        return {}


def _failure(message: str) -> ServerError:
    return ServerError(ErrorCode.CLIENT_IO_FAILED.code, "Source Failure", message)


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
    except redis.exceptions.MovedError as error:
        raise _failure(
            f"{name} is a replica in a Redis Cluster, or has given a slot away (MOVED {error}); "
            f"import the primary at {error.host}:{error.port}, and each of the other primaries"
        ) from None
    except (redis.exceptions.AskError, redis.exceptions.TryAgainError):
        raise _failure(
            f"{name} is moving a slot to another node of its Redis Cluster; "
            "repeat the import of each primary when the resharding has ended"
        ) from None
    except redis.ResponseError as error:
        # The answer to an unknown command repeats its arguments, also those of AUTH.
        answer = str(error).partition(", with args")[0]
        raise _failure(f"{name} answers: {answer}") from None
    except redis.RedisError as error:
        remedy = (
            "check its address, and whether it needs redis:// or rediss:// "
            f"with the files {', '.join(_TLS_OPTIONS)}"
        )
        raise connect_error(name, str(error).rstrip("."), remedy) from None


def _describe(client: redis.Redis, database: int, source: Source) -> bool:
    """Note what INFO tells: the number of keys, and the keys that this import does not see.

    Return whether fields of hashes may have an expiry.
    """
    if database:
        place = PREFIXES[database].decode()
        source.warnings.append(
            f"Redis clients find these keys in database {database}, others below {place}"
        )
    try:
        info: Any = client.info()
    except redis.ResponseError:
        source.warnings.append(
            "INFO was refused, so other databases or nodes may have more keys, "
            "and the source may be a stale replica"
        )
        return True
    own = info.get(f"db{database}", {})
    source.count = own.get("keys")
    if info.get("cluster_enabled"):
        source.warnings.append(
            "the source is one node of a Redis Cluster; import each of the other primaries, too"
        )
    for name, facts in info.items():
        if re.fullmatch(r"db\d+", name) and name != f"db{database}":
            number = int(name[2:])
            remedy = f"URL with /{number}"
            if number >= DATABASE_COUNT:
                remedy = f"Vaylix has 0 to {DATABASE_COUNT - 1}; first move them there with SWAPDB"
            remark = f"left out, since they are in database {number} ({remedy})"
            source.remarks[remark] = facts["keys"]
    # The names of Redis and of Valkey.
    return bool(not own or own.get("subexpiry") or own.get("keys_with_volatile_items"))


def _has_absolute_expiry(client: redis.Redis) -> bool:
    try:
        client.execute_command("PEXPIRETIME", "")  # type: ignore[no-untyped-call]
    except redis.ResponseError:
        # Before Redis 7.
        return False
    return True


def _all_strings(client: redis.Redis, source: Source, *, is_absolute: bool) -> Iterator[Entry]:
    """Yield the strings under their names in Redis, and count the other keys."""
    for keys in _pages(client):
        groups, oversized = _by_size(client, keys)
        for key, size in oversized.items():
            yield Entry(key, b"", unread_bytes=size)
        for group in groups:
            yield from _strings(client, group, source, is_absolute=is_absolute)


def _pages(client: redis.Redis) -> Iterator[list[bytes]]:
    cursor = None
    while cursor != 0:
        page: Any = client.scan(cursor or 0, count=_PAGE_KEYS)
        cursor, keys = page
        yield keys


def _by_size(client: redis.Redis, keys: list[bytes]) -> tuple[list[list[bytes]], dict[bytes, int]]:
    """Return groups of keys to fetch at once, and the sizes of values that no request holds."""
    groups: list[list[bytes]] = [[]]
    oversized, total = {}, 0
    for key, reply in zip(keys, _each(client, b"STRLEN", keys, raises=False), strict=True):
        size = reply
        if isinstance(reply, Exception):
            size = 0 if "WRONGTYPE" in str(reply) else _ASSUMED_VALUE_BYTES
        if size > FRAME_BYTES_MAX:
            oversized[key] = size
            continue
        if total >= _FETCH_BYTES:
            groups.append([])
            total = 0
        groups[-1].append(key)
        total += size
    return groups, oversized


def _strings(
    client: redis.Redis, keys: list[bytes], source: Source, *, is_absolute: bool
) -> Iterator[Entry]:
    """Yield the strings among the keys, and count the others."""
    values, others = _values(client, keys), []
    expiries = _expiries(client, keys, is_absolute=is_absolute)
    for key, value, expiry in zip(keys, values, expiries, strict=True):
        if expiry == _NO_KEY:
            source.remarks[_GONE] += 1
        elif value is None:
            others.append(key)
        else:
            if _HYPERLOGLOG.match(value):
                source.remarks["HyperLogLogs, of no use here without PFADD and PFCOUNT"] += 1
            yield Entry(key, value, expiry)
    for kind in _each(client, b"TYPE", others):
        if kind in {b"none", b"string"}:
            source.remarks[_GONE] += 1
        else:
            source.omissions[of_type(kind.decode())] += 1


def _expiries(client: redis.Redis, keys: list[bytes], *, is_absolute: bool) -> list[int]:
    """Return the Unix time in ms at which each key expires; 0 for never, or `_NO_KEY`."""
    base_ms = 0 if is_absolute else time.time_ns() // 1_000_000
    times = _each(client, b"PEXPIRETIME" if is_absolute else b"PTTL", keys)
    return [0 if ms == _NO_EXPIRY else ms if ms == _NO_KEY else base_ms + ms for ms in times]


def _hashes(
    client: redis.Redis,
    keys: list[bytes],
    source: Source,
    *,
    is_absolute: bool,
    fields_expire: bool,
) -> Iterator[Entry]:
    kinds = zip(keys, _each(client, b"TYPE", keys), strict=True)
    hash_keys = [key for key, kind in kinds if kind == b"hash"]
    expiries = dict(
        zip(hash_keys, _expiries(client, hash_keys, is_absolute=is_absolute), strict=True)
    )
    for start in range(0, len(hash_keys), _FETCH_HASHES):
        some = hash_keys[start : start + _FETCH_HASHES]
        for key, page in zip(some, _hash_pages(client, some, b"0"), strict=True):
            found = None if expiries[key] == _NO_KEY else _hash(client, key, page, expiries[key])
            if fields_expire and isinstance(found, Entry) and not found.unread_bytes:
                found = _unless_fields_expire(client, found)
            if found is None:
                source.remarks[_GONE] += 1
            elif isinstance(found, Omission):
                source.omissions[found] += 1
            else:
                yield found


def _unless_fields_expire(client: redis.Redis, entry: Entry) -> Entry | Omission:
    names = list(hashes.decode_hash(entry.value))
    arguments = (b"FIELDS", b"%d" % len(names), *names)
    (times,) = _each(client, b"HPEXPIRETIME", [entry.key], *arguments, raises=False)
    if not isinstance(times, Exception):
        # A field that is gone by now may have expired since it was read.
        return EXPIRING_FIELDS if any(ms != _NO_EXPIRY for ms in times) else entry
    if isinstance(times, redis.exceptions.NoPermissionError):
        return Omission(f"{_NO_COMMAND} HPEXPIRETIME", ONLY_STRINGS)
    # Redis before 7.4 and Valkey before 9 have no expiry of fields.
    if "unknown command" not in str(times):
        raise times
    return entry


def _hash_pages(client: redis.Redis, keys: list[bytes], cursor: bytes) -> list[Any]:
    return _each(client, b"HSCAN", keys, cursor, b"COUNT", _FETCH_FIELDS, raises=False)


def _hash(client: redis.Redis, key: bytes, page: Any, expiry: int) -> Entry | Omission | None:  # noqa: ANN401
    """Return the hash that begins with a reply to HSCAN, or its omission; None if it is gone."""
    fields: dict[bytes, bytes] = {}
    size = 0
    while not isinstance(page, Exception):
        cursor, flat = page
        fields.update(zip(flat[::2], flat[1::2], strict=True))
        size += sum(map(len, flat))
        if size > FRAME_BYTES_MAX:
            return Entry(key, b"", unread_bytes=size, kind=hashes.KIND)
        if cursor == b"0":
            if not fields:
                return None
            return Entry(key, hashes.encode_hash(fields), expiry, kind=hashes.KIND)
        (page,) = _hash_pages(client, [key], cursor)
        # The rest of a hash that is gone is empty, which must not pass for its end.
        if page == [b"0", []] and _each(client, b"TYPE", [key]) != [b"hash"]:
            return None
    if isinstance(page, redis.exceptions.NoPermissionError) or "unknown command" in str(page):
        return Omission(f"{_NO_COMMAND} HSCAN", ONLY_STRINGS)
    if "WRONGTYPE" not in str(page):
        raise page
    return None


def _values(client: redis.Redis, keys: list[bytes]) -> list[bytes | None]:
    """Return the value of each key; None for one that is no string."""
    try:
        values: Any = client.mget(keys) if keys else []
    except redis.exceptions.ClusterCrossSlotError:
        values = [value for (value,) in _each(client, b"MGET", keys)]
    return list(values)


def _each(
    client: redis.Redis, command: bytes, keys: list[bytes], *arguments: bytes, raises: bool = True
) -> list[Any]:
    """Return the reply to a command for each key, all in one round trip."""
    # A pipeline of redis-py takes longer to encode a command than to read its reply.
    start = b"*%d\r\n$%d\r\n%b\r\n" % (2 + len(arguments), len(command), command)
    end = b"".join([b"$%d\r\n%b\r\n" % (len(each), each) for each in arguments])
    request = b"".join([b"%b$%d\r\n%b\r\n%b" % (start, len(key), key, end) for key in keys])
    replies = []
    with _connection_of(client) as connection:
        connection.send_packed_command([request])
        for _ in keys:
            try:
                replies.append(connection.read_response())
            except redis.ResponseError as error:
                replies.append(error)
    if raises and (errors := [each for each in replies if isinstance(each, Exception)]):
        raise errors[0]
    return replies


@contextmanager
def _connection_of(client: redis.Redis) -> Iterator[Any]:
    pool: Any = client.connection_pool
    connection = pool.get_connection()
    try:
        yield connection
    finally:
        pool.release(connection)
