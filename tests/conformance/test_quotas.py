"""The quotas for every field of every command: only more than one is refused."""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterator
from typing import NamedTuple, get_args, get_type_hints

import pytest

import vaylix_protocol as vtp
from vaylix_protocol import ErrorReply, Ok


class Settings(NamedTuple):
    max_key_bytes: int
    max_value_bytes: int
    max_keys_per_batch: int


class Quota(enum.Enum):
    """What a field is measured with."""

    KEY = enum.auto()
    VALUE = enum.auto()
    # The same, but the wire cannot carry more than 65 535 bytes of it.
    SHORT_VALUE = enum.auto()
    # Many of them, whose number is limited as well.
    KEYS = enum.auto()
    PAIRS = enum.auto()
    # Its length field of 16 bits is the only limit.
    SHORT = enum.auto()
    # The size of the whole request is the only limit.
    NONE = enum.auto()


Q = Quota
SHORT_BYTES_MAX = 65_535
Kinds = tuple[type[vtp.Command], ...]
GROUPS: list[tuple[dict[str, Quota], Kinds]] = [
    ({"key": Q.KEY}, (vtp.Get, vtp.Exists, vtp.Ttl, vtp.GetEx, vtp.GetDel)),
    ({"key": Q.KEY}, (vtp.Incr, vtp.Decr, vtp.Expire, vtp.Persist, vtp.Add)),
    ({"key": Q.KEY, "value": Q.VALUE}, (vtp.Set, vtp.SetNx, vtp.SetTyped)),
    ({"keys": Q.KEYS}, (vtp.MGet, vtp.Del, vtp.Read)),
    ({"prefix": Q.KEY}, (vtp.ReadPrefix,)),
    ({"pairs": Q.PAIRS}, (vtp.MSet,)),
    ({"source": Q.KEY, "destination": Q.KEY}, (vtp.Rename, vtp.RenameNx)),
    ({"pattern": Q.KEY}, (vtp.Scan, vtp.ScanSizes)),
    ({"message": Q.NONE}, (vtp.Ping,)),
    ({"text": Q.SHORT, "user": Q.SHORT}, (vtp.SearchAudit,)),
    (
        {"username": Q.KEY, "password": Q.SHORT_VALUE},
        (vtp.Auth, vtp.CreateUser, vtp.AlterUserPassword),
    ),
    ({"username": Q.KEY}, (vtp.DropUser, vtp.ShowGrantsForUser, vtp.UnlockUser)),
    ({"reason": Q.KEY}, (vtp.MaintenanceOnFor, vtp.ClusterMaintenanceOn)),
    ({"role": Q.KEY}, (vtp.CreateRole, vtp.DropRole, vtp.ShowGrantsForRole)),
    ({"role": Q.KEY, "username": Q.KEY}, (vtp.GrantRole, vtp.RevokeRole)),
    (
        {"permission": Q.KEY, "pattern": Q.KEY, "role": Q.KEY},
        (vtp.GrantPermission, vtp.RevokePermission),
    ),
    ({"dump": Q.VALUE}, (vtp.BackupVerify, vtp.Restore, vtp.RestoreCheck)),
    ({"path": Q.SHORT_VALUE}, (vtp.BackupTo, vtp.BackupVerifyFrom)),
    ({"path": Q.SHORT_VALUE}, (vtp.RestoreFrom, vtp.RestoreCheckFrom)),
    ({"node_id": Q.KEY, "address": Q.VALUE}, (vtp.ClusterJoin,)),
    ({"node_id": Q.KEY}, (vtp.ClusterRemove,)),
    ({"origin": Q.NONE, "first_id": Q.NONE}, (vtp.Recover, vtp.RecoverAfter)),
    ({"data": Q.NONE}, (vtp.DumpUpload,)),
    ({"json": Q.NONE}, (vtp.ReplicationStatus, vtp.ReplicationSnapshot, vtp.ReplicationFetch)),
    ({"json": Q.NONE}, (vtp.ReplicationAck, vtp.ReplicationVote, vtp.ReplicationHeartbeat)),
    ({"json": Q.NONE}, (vtp.ReplicationAppend, vtp.ReplicationInstallSnapshot)),
]
FIELDS = {kind: fields for fields, kinds in GROUPS for kind in kinds}
# Numbers and switches; nothing to measure.
NEEDED: dict[str, object] = {
    "kind": 1,
    "expires_at_ms": 0,
    "seconds": 1,
    "cursor": 0,
    "number": 0,
    "delta": 1,
    "age_ms": 0,
    "index": 0,
    "offset": 0,
    "for_restore": False,
}
OPTIONS = frozenset(
    [
        "after",
        "condition",
        "count",
        "expiration",
        "if_version",
        "is_key",
        "keep_ttl",
        "known",
        "persist",
        "return_previous",
        "since_ms",
        "ttl_ms",
        "with_logins",
    ]
)
# Their operands are nested; see test_atomic.py, test_wait.py and test_follow.py of the server.
NESTED = {vtp.Atomic, vtp.Wait, vtp.Follow}
REFUSAL = ErrorReply("SRV-013", "Quota Exceeded", "request exceeds configured quotas")
USUAL = Settings(max_key_bytes=1024, max_value_bytes=262_144, max_keys_per_batch=256)
SMALL = Settings(max_key_bytes=20, max_value_bytes=50, max_keys_per_batch=3)


def test_every_field_of_every_command_is_listed() -> None:
    for kind in set(get_args(vtp.Command)) - NESTED:
        measured = set(kind.__struct_fields__) - set(NEEDED) - OPTIONS
        assert measured == set(FIELDS.get(kind, {})), kind


def content(kind: type[vtp.Command], name: str, length: int) -> bytes | str:
    """Return so many bytes, in characters of two bytes each where the field is text."""
    hint = get_type_hints(kind)[name]
    if str in (hint, *get_args(hint)):
        return "é" * (length // 2) + "x" * (length % 2)
    return b"x" * length


def cases(settings: Settings) -> Iterator[tuple[vtp.Command, vtp.Command | None]]:
    """Yield a command that just fits, and one that is too large by the least there is."""
    key, value = settings.max_key_bytes, settings.max_value_bytes
    for kind, fields in FIELDS.items():
        for name, quota in fields.items():
            if quota is Quota.NONE:
                yield with_field(kind, name, content(kind, name, key + value + 1)), None
            elif quota is Quota.SHORT:
                yield with_field(kind, name, content(kind, name, key + 1)), None
            elif quota is Quota.SHORT_VALUE and value > SHORT_BYTES_MAX:
                yield with_field(kind, name, content(kind, name, SHORT_BYTES_MAX)), None
            elif quota in {Quota.KEY, Quota.VALUE, Quota.SHORT_VALUE}:
                limit = key if quota is Quota.KEY else value
                fits, exceeds = (content(kind, name, limit + more) for more in (0, 1))
                yield with_field(kind, name, fits), with_field(kind, name, exceeds)
            else:
                for fits_all, exceeds_one in many(settings, quota):
                    yield with_field(kind, name, fits_all), with_field(kind, name, exceeds_one)


def many(settings: Settings, quota: Quota) -> Iterator[tuple[object, object]]:
    """Yield keys or pairs that just fit, and some of which the last one is too large."""
    key, value = b"x" * settings.max_key_bytes, b"x" * settings.max_value_bytes
    count = settings.max_keys_per_batch
    if quota is Quota.KEYS:
        # Nobody sets this one: what has a value may not fit into one reply so many times.
        yield (b"m",) * count, (b"m",) * (count + 1)
        yield (b"m", key), (b"m", key + b"x")
    else:
        yield ((b"x", b"x"),) * count, ((b"x", b"x"),) * (count + 1)
        yield ((b"x", b"x"), (key, b"x")), ((b"x", b"x"), (key + b"x", b"x"))
        yield ((b"x", b"x"), (b"x", value)), ((b"x", b"x"), (b"x", value + b"x"))


def with_field(kind: type[vtp.Command], name: str, chosen: object) -> vtp.Command:
    """Return a command with one field as chosen and all others small."""
    small = {Quota.KEYS: (b"x",), Quota.PAIRS: ((b"x", b"x"),)}
    arguments: dict[str, object] = {
        other: small.get(quota) or content(kind, other, 1) for other, quota in FIELDS[kind].items()
    }
    arguments |= {other: NEEDED[other] for other in kind.__struct_fields__ if other in NEEDED}
    if kind is vtp.SearchAudit:
        # Its cursor is text.
        del arguments["cursor"]
    make: Callable[..., vtp.Command] = kind
    return make(**{**arguments, name: chosen})


def code(reply: vtp.Reply) -> str | None:
    return reply.code if isinstance(reply, ErrorReply) else None


def check_quotas(client, settings):
    for fits, exceeds in cases(settings):
        found = code(client.ask(fits))
        if isinstance(fits, vtp.MaintenanceOnFor):
            client.say("maintenance off")
        if isinstance(fits, vtp.ClusterMaintenanceOn):
            client.say("cluster maintenance off")
        assert found not in {"SRV-005", "SRV-013"}, repr(fits)[:100]
        if exceeds is not None:
            assert client.ask(exceeds) == REFUSAL, repr(exceeds)[:100]


@pytest.mark.medium
def test_only_more_than_a_quota_is_refused(admin):
    check_quotas(admin, USUAL)


@pytest.mark.medium
def test_quotas_can_be_set_and_come_before_authentication(start):
    node = start(*(f"--{name.replace('_', '-')}={size}" for name, size in SMALL._asdict().items()))
    with node.login() as admin:
        check_quotas(admin, SMALL)
    with node.connect() as unauthenticated:
        for fits, exceeds in cases(SMALL):
            if not isinstance(fits, vtp.Ping | vtp.Auth):
                assert code(unauthenticated.ask(fits)) == "SRV-007", fits
            if exceeds is not None:
                assert unauthenticated.ask(exceeds) == REFUSAL, exceeds


def test_only_the_oversized_request_among_many_is_refused(admin):
    key, value = b"k" * USUAL.max_key_bytes, b"v" * USUAL.max_value_bytes
    writes = [vtp.Set(key, value), vtp.Set(key + b"k", b""), vtp.Set(b"too large", value + b"v")]
    reads = [vtp.Get(key), vtp.Get(key + b"k"), vtp.Get(b"too large")]
    replies = admin.ask_all([*writes, *reads])
    assert replies == [Ok(), REFUSAL, REFUSAL, vtp.Value(value), REFUSAL, vtp.NotFound()]


def test_keys_and_names_may_be_empty(admin, node):
    admin.check("""
        set "" nameless => OK
        getdel ""       => nameless
        create role ""  => OK
        create user "" password "correct horse 1" => OK
        grant role "" to "" => OK
    """)
    with node.login("") as client:
        client.check("""
            set k v     => SRV-017
            whoami      => permissions=, username=
            show grants => user..roles=
        """)
    assert admin.say('drop user ""') == admin.say('drop role ""') == "OK"
