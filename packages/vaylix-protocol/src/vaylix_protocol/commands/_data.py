"""Commands that read and write keys. Any of them may be queued in a transaction."""

from __future__ import annotations

from typing import ClassVar

from vaylix_protocol._constants import Opcode, ReplyKind, SetCondition
from vaylix_protocol._expiration import Expiration  # noqa: TC001 - msgspec evaluates it
from vaylix_protocol._fields import (
    BOOL,
    CONDITION,
    CURSOR,
    EXPIRATION,
    KEY,
    KEY32,
    KEYS,
    OPTIONAL_NAME,
    OPTIONAL_U16,
    PAIRS,
    U64,
    VALUE,
    VERSION,
)
from vaylix_protocol._spec import Change, Spec, Syntax, Target
from vaylix_protocol.commands._base import CommandBase


class Get(CommandBase, frozen=True, gc=False):
    """Read the value of a key."""

    opcode: ClassVar[Opcode] = Opcode.GET
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("get <key>", "Read a value"),
        layout=(KEY,),
        reply=ReplyKind.VALUE,
        permission="read",
        queueable=True,
        change=None,
    )

    key: bytes


class GetDel(CommandBase, frozen=True, gc=False):
    """Read the value of a key and delete the key."""

    opcode: ClassVar[Opcode] = Opcode.GETDEL
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("getdel <key>", "Read a value and delete its key"),
        layout=(KEY,),
        reply=ReplyKind.VALUE,
        permission="write",
        queueable=True,
        change=Change(Target.DATA, reversible=False, subject="key"),
    )

    key: bytes


class GetEx(CommandBase, frozen=True, gc=False):
    """Read the value of a key, and set its `expiration` or, with `persist`, remove its expiry.

    If both are given, `persist` is ignored.
    """

    opcode: ClassVar[Opcode] = Opcode.GETEX
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax(
            "getex <key> [ex <seconds>|px <millis>|persist]",
            "Read a value and change its expiration",
            options=(
                (
                    "ex <seconds>|px <millis>|persist",
                    "let the key expire after this time, or never",
                ),
            ),
            example="getex greeting ex 60",
        ),
        layout=(KEY, EXPIRATION, BOOL),
        reply=ReplyKind.VALUE,
        permission="write",
        queueable=True,
        change=Change(Target.DATA, reversible=False, subject="key"),
    )

    key: bytes
    expiration: Expiration | None = None
    persist: bool = False

    @property
    def reads_only(self) -> bool:
        """Whether neither `expiration` nor `persist` is set, so that it acts as a GET."""
        return self.expiration is None and not self.persist


class Set(CommandBase, frozen=True, gc=False):
    """Write a value.

    The write happens only if `condition` holds and, when given, `if_version` is the version of the
    key: the count of its writes since it was created. `keep_ttl` keeps the key's present expiry,
    unless an `expiration` is given. `return_previous` asks for the value before the write.

    The kind of the reply depends on the options, so use `reply_kind_of`. The attribute `reply_kind`
    is right only without `condition`, `if_version` and `return_previous`.
    """

    opcode: ClassVar[Opcode] = Opcode.SET
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax(
            "set <key> <value> [nx|xx] [if version <version>] [ex <seconds>|px <millis>]"
            " [keepttl] [get]",
            "Write a value",
            options=(
                ("nx|xx", "only if the key does not exist (nx), or only if it exists (xx)"),
                ("if version <version>", "only if the key has this version"),
                ("ex <seconds>|px <millis>", "let the key expire after this time"),
                ("keepttl", "keep the expiration that the key has"),
                ("get", "return the previous value"),
            ),
            example="set greeting hello ex 60",
        ),
        layout=(KEY, VALUE, CONDITION, EXPIRATION, BOOL, BOOL, VERSION),
        reply=ReplyKind.OK,
        permission="write",
        queueable=True,
        change=Change(Target.DATA, reversible=False, subject="key"),
    )

    key: bytes
    value: bytes
    condition: SetCondition = SetCondition.NONE
    expiration: Expiration | None = None
    keep_ttl: bool = False
    return_previous: bool = False
    if_version: int | None = None


class SetNx(CommandBase, frozen=True, gc=False):
    """Write a value unless the key exists."""

    opcode: ClassVar[Opcode] = Opcode.SETNX
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("setnx <key> <value>", "Write a value unless the key exists"),
        layout=(KEY, VALUE),
        reply=ReplyKind.BOOL,
        permission="write",
        queueable=True,
        change=Change(Target.DATA, reversible=True, subject="key"),
    )

    key: bytes
    value: bytes


class Del(CommandBase, frozen=True, gc=False):
    """Delete keys; the reply counts those that existed."""

    opcode: ClassVar[Opcode] = Opcode.DEL
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("del <key> [key ...]", "Delete keys", aliases=("delete",)),
        layout=(KEYS,),
        reply=ReplyKind.COUNT,
        permission="write",
        queueable=True,
        change=Change(Target.DATA, reversible=False, subject="keys"),
    )

    keys: tuple[bytes, ...]


class Exists(CommandBase, frozen=True, gc=False):
    """Say whether a key exists."""

    opcode: ClassVar[Opcode] = Opcode.EXISTS
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("exists <key>", "Say whether a key exists"),
        layout=(KEY,),
        reply=ReplyKind.BOOL,
        permission="read",
        queueable=True,
        change=None,
    )

    key: bytes


class MGet(CommandBase, frozen=True, gc=False):
    """Read several values; the reply has one for each key, in order."""

    opcode: ClassVar[Opcode] = Opcode.MGET
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax(
            "mget <key> [key ...]", "Read several values", example="mget greeting visits"
        ),
        layout=(KEYS,),
        reply=ReplyKind.STRINGS,
        permission="read",
        queueable=True,
        change=None,
    )

    keys: tuple[bytes, ...]


class MSet(CommandBase, frozen=True, gc=False):
    """Write several pairs of key and value."""

    opcode: ClassVar[Opcode] = Opcode.MSET
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax(
            "mset <key> <value> [key value ...]",
            "Write several values",
            example="mset greeting hello visits 1",
        ),
        layout=(PAIRS,),
        reply=ReplyKind.OK,
        permission="write",
        queueable=True,
        change=Change(Target.DATA, reversible=False, subject=None),
    )

    pairs: tuple[tuple[bytes, bytes], ...]


class Incr(CommandBase, frozen=True, gc=False):
    """Add one to the decimal number at a key (0 if absent), and remove its expiry."""

    opcode: ClassVar[Opcode] = Opcode.INCR
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("incr <key>", "Add one to a number"),
        layout=(KEY,),
        reply=ReplyKind.INTEGER,
        permission="write",
        queueable=True,
        change=Change(Target.DATA, reversible=True, subject="key"),
    )

    key: bytes


class Decr(CommandBase, frozen=True, gc=False):
    """Subtract one from the decimal number at a key (0 if absent), and remove its expiry."""

    opcode: ClassVar[Opcode] = Opcode.DECR
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("decr <key>", "Subtract one from a number"),
        layout=(KEY,),
        reply=ReplyKind.INTEGER,
        permission="write",
        queueable=True,
        change=Change(Target.DATA, reversible=True, subject="key"),
    )

    key: bytes


class Expire(CommandBase, frozen=True, gc=False):
    """Let a key expire after `seconds`."""

    opcode: ClassVar[Opcode] = Opcode.EXPIRE
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("expire <key> <seconds>", "Let a key expire"),
        layout=(KEY, U64),
        reply=ReplyKind.BOOL,
        permission="write",
        queueable=True,
        change=Change(Target.DATA, reversible=False, subject="key"),
    )

    key: bytes
    seconds: int


class Ttl(CommandBase, frozen=True, gc=False):
    """Ask for the seconds until a key expires: -1 if it never does, -2 if the key is absent."""

    opcode: ClassVar[Opcode] = Opcode.TTL
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("ttl <key>", "Show how long a key has to live"),
        layout=(KEY,),
        reply=ReplyKind.INTEGER,
        permission="read",
        queueable=True,
        change=None,
    )

    key: bytes


class Persist(CommandBase, frozen=True, gc=False):
    """Drop the expiration of a key."""

    opcode: ClassVar[Opcode] = Opcode.PERSIST
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("persist <key>", "Drop the expiration of a key"),
        layout=(KEY,),
        reply=ReplyKind.BOOL,
        permission="write",
        queueable=True,
        change=Change(Target.DATA, reversible=True, subject="key"),
    )

    key: bytes


class Rename(CommandBase, frozen=True, gc=False):
    """Rename a key, replacing the destination."""

    opcode: ClassVar[Opcode] = Opcode.RENAME
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("rename <source> <destination>", "Rename a key"),
        layout=(KEY, KEY32),
        reply=ReplyKind.BOOL,
        permission="write",
        queueable=True,
        change=Change(Target.DATA, reversible=False, subject="source"),
    )

    source: bytes
    destination: bytes


class RenameNx(CommandBase, frozen=True, gc=False):
    """Rename a key unless the destination exists."""

    opcode: ClassVar[Opcode] = Opcode.RENAMENX
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax(
            "renamenx <source> <destination>", "Rename a key unless the destination exists"
        ),
        layout=(KEY, KEY32),
        reply=ReplyKind.BOOL,
        permission="write",
        queueable=True,
        change=Change(Target.DATA, reversible=True, subject="source"),
    )

    source: bytes
    destination: bytes


class Scan(CommandBase, frozen=True, gc=False):
    """Ask for a page of keys; cursor 0 starts, and a next cursor of 0 ends the iteration.

    In `pattern`, `*` stands for any characters and `?` for one. `count` is a hint for the page
    size.
    """

    opcode: ClassVar[Opcode] = Opcode.SCAN
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax(
            "scan <cursor> [match <pattern>] [count <n>]",
            "Iterate over the keys",
            options=(
                ("match <pattern>", "only keys that match; * stands for any characters"),
                ("count <n>", "how many keys to examine for one page"),
            ),
            example="scan 0 match app:* count 100",
        ),
        layout=(CURSOR, OPTIONAL_NAME, OPTIONAL_U16),
        reply=ReplyKind.SCAN,
        permission="read",
        queueable=True,
        change=None,
    )

    cursor: int
    pattern: str | None = None
    count: int | None = None


class DbSize(CommandBase, frozen=True, gc=False):
    """Count the keys."""

    opcode: ClassVar[Opcode] = Opcode.DBSIZE
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("dbsize", "Count the keys"),
        reply=ReplyKind.COUNT,
        permission="read",
        queueable=True,
        change=None,
    )


class Count(CommandBase, frozen=True, gc=False):
    """Count the keys; the same as `DbSize` under another opcode."""

    opcode: ClassVar[Opcode] = Opcode.COUNT
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("count", "Count the keys"),
        reply=ReplyKind.COUNT,
        permission="read",
        queueable=True,
        change=None,
    )


class List(CommandBase, frozen=True, gc=False):
    """Ask for all pairs of key and value, ordered by key.

    There are no pages: the command fails if they exceed the size limit of one reply.
    """

    opcode: ClassVar[Opcode] = Opcode.LIST
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("list", "Show all keys and values"),
        reply=ReplyKind.ENTRIES,
        permission="read",
        queueable=True,
        change=None,
    )


class Clear(CommandBase, frozen=True, gc=False):
    """Delete all keys (CLEAR, FLUSHDB)."""

    opcode: ClassVar[Opcode] = Opcode.CLEAR
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("clear", "Delete all keys", aliases=("flushdb",)),
        reply=ReplyKind.OK,
        permission="clear",
        queueable=True,
        change=Change(Target.DATA, reversible=False, subject=None),
    )
