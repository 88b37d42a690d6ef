"""Which keys a grant covers, and that users with patterns keep the quick way."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

import vaylix_protocol as vtp
from vaylix_protocol import ErrorReply, NotFound, Ok, Value
from vaylix_server.access import Grant, KeyCover, Permission, Rights, Role, User
from vaylix_server.access.passwords import hash_password
from vaylix_server.testing import serve_in_memory


@pytest.mark.parametrize(
    ("patterns", "inside", "outside"),
    [
        (["*"], [b"", b"a"], []),
        ([], [], [b"", b"a"]),
        (["app:*"], [b"app:", b"app:1"], [b"app", b"xapp:1", b""]),
        (["a"], [b"a"], [b"", b"aa"]),
        ([""], [b""], [b"a"]),
        (["ab*ba"], [b"abba", b"abxba"], [b"aba", b"ab", b"ba"]),
        (["*:log"], [b":log", b"a:log"], [b"log", b":logs"]),
        # Only the first star is one.
        (["a*b*"], [b"ab*", b"axb*"], [b"ab", b"axbx"]),
        (["a:*", "b", "*z"], [b"a:", b"b", b"z"], [b"a", b"bb", b"zy"]),
        (["é*"], ["é1".encode()], [b"e1", b"\xc3"]),
    ],
)
def test_a_key_is_covered_by_prefix_end_or_name(
    patterns: list[str], inside: list[bytes], outside: list[bytes]
) -> None:
    cover = KeyCover(patterns)
    assert cover.has_all(inside)
    for key in outside:
        assert not cover.has_all([*inside, key])


_TEXT = st.text("ab*", max_size=4)


@pytest.mark.medium
@given(st.lists(_TEXT, max_size=4), st.lists(_TEXT.map(str.encode), min_size=1, max_size=4))
def test_a_column_is_covered_when_each_key_is(patterns: list[str], keys: list[bytes]) -> None:
    rights = Rights(Grant(Permission.READ, pattern) for pattern in patterns)
    each = [rights.permits_keys(Permission.READ, [key]) for key in keys]
    assert rights.permits_keys(Permission.READ, keys) is all(each)


async def test_pipelines_of_a_user_with_patterns_are_refused_key_by_key(tmp_path: Path) -> None:
    async with serve_in_memory(tmp_path) as server:
        access = server.server.services.access
        grants = {Grant(Permission.READ, "*"), Grant(Permission.WRITE, "app:*")}
        access._roles["app"] = Role(frozenset(grants))
        access._users["ann"] = User(hash_password("correct horse 1"), frozenset({"app"}))
        client = await server.login("ann", "correct horse 1")
        batches = server.server.services.metrics.write_batches
        own = [vtp.Set(b"app:%d" % number, b"v") for number in range(50)]
        assert await client.ask_all(own) == [Ok()] * 50
        assert server.server.services.metrics.write_batches - batches <= 2
        replies = await client.ask_all(
            [own[0], vtp.Set(b"other", b"v"), own[1], vtp.Get(b"app:1"), vtp.Get(b"other")]
        )
        assert isinstance(replies[1], ErrorReply)
        assert replies[1].code == "SRV-017"
        assert [replies[0], *replies[2:]] == [Ok(), Ok(), Value(b"v"), NotFound()]
