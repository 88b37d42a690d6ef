"""Logins with a password that was verified before."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from vaylix_protocol import AlterUserPassword, Auth, CreateUser, DropUser, ErrorReply, Ok
from vaylix_server.access.authenticator import (
    CONCURRENT_VERIFICATIONS_MAX,
    REMEMBERED_PER_TURN_MAX,
    Presence,
)
from vaylix_server.access.passwords import verify_password
from vaylix_server.access.verified_passwords import VerifiedPasswords
from vaylix_server.testing import serve_in_memory

FIRST, SECOND = "correct horse 1", "another horse 2"
REFUSED, LOCKED = "SRV-008", "SRV-031"


class Logins:
    """A server with the user `ann`, and the passwords that Argon2 was given."""

    address = "10.0.0.1"

    def __init__(self, server, admin) -> None:
        self.server, self.admin = server, admin
        self.verified: list[str] = []
        self.proceed = threading.Event()
        self.proceed.set()

    def presence(self) -> Presence:
        return Presence.CONNECTED

    def verify(self, password: str, phc: str) -> bool:
        self.proceed.wait()
        self.verified.append(password)
        return verify_password(password, phc)

    async def log_in(self, password: str, user: str = "ann") -> str:
        client = await self.server.handshake()
        reply = await client.ask(Auth(user, password))
        return reply.code if isinstance(reply, ErrorReply) else "OK"

    def queue(self, password: str) -> asyncio.Future[ErrorReply | None]:
        answer = asyncio.get_running_loop().create_future()
        authenticator = self.server.server.services.authenticator
        authenticator.authenticate("ann", password, self, answer.set_result)
        return answer


@asynccontextmanager
async def serving(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Logins]:
    async with serve_in_memory(tmp_path) as server:
        logins = Logins(server, await server.login())
        assert await logins.admin.ask(CreateUser("ann", FIRST)) == Ok()
        monkeypatch.setattr("vaylix_server.access.authenticator.verify_password", logins.verify)
        try:
            yield logins
        finally:
            logins.proceed.set()


async def test_a_right_password_is_verified_once_and_any_other_each_time(tmp_path, monkeypatch):
    async with serving(tmp_path, monkeypatch) as logins:
        for _ in range(2):
            assert await logins.log_in(FIRST) == "OK"
            assert await logins.log_in("wrong") == REFUSED
            assert await logins.log_in(SECOND, "nobody") == REFUSED
        assert logins.verified == [FIRST, "wrong", SECOND, "wrong", SECOND]
        assert await logins.log_in(FIRST, "vaylix") == REFUSED


@pytest.mark.medium
async def test_a_remembered_password_ends_with_a_change_or_with_its_user(tmp_path, monkeypatch):
    async with serving(tmp_path, monkeypatch) as logins:
        assert await logins.log_in(FIRST) == "OK"
        assert await logins.admin.ask(AlterUserPassword("ann", SECOND)) == Ok()
        assert [await logins.log_in(each) for each in (FIRST, SECOND)] == [REFUSED, "OK"]
        assert await logins.admin.ask(DropUser("ann")) == Ok()
        assert await logins.log_in(SECOND) == REFUSED
        assert await logins.admin.ask(CreateUser("ann", FIRST)) == Ok()
        assert [await logins.log_in(each) for each in (SECOND, FIRST)] == [REFUSED, "OK"]


async def test_a_crowd_pays_for_one_round_of_verifications(tmp_path, monkeypatch):
    async with serving(tmp_path, monkeypatch) as logins:
        answers = await asyncio.gather(*(logins.queue(FIRST) for _ in range(500)))
        assert answers == [None] * 500
        assert len(logins.verified) == CONCURRENT_VERIFICATIONS_MAX


async def test_a_crowd_is_answered_over_several_turns_of_the_loop(tmp_path, monkeypatch):
    async with serving(tmp_path, monkeypatch) as logins:
        assert await logins.queue(FIRST) is None
        answers = [logins.queue(FIRST) for _ in range(REMEMBERED_PER_TURN_MAX + 1)]
        await asyncio.sleep(0)
        assert sum(answer.done() for answer in answers) == REMEMBERED_PER_TURN_MAX
        await answers[-1]


@pytest.mark.medium
async def test_a_right_guess_neither_overtakes_wrong_ones_nor_passes_their_lock(
    tmp_path, monkeypatch
):
    async with serving(tmp_path, monkeypatch) as logins:
        assert await logins.queue(FIRST) is None
        logins.proceed.clear()
        answers = [logins.queue("wrong") for _ in range(8)]
        right = logins.queue(FIRST)
        logins.proceed.set()
        refusal, *_ = await asyncio.gather(right, *answers)
        assert refusal is not None
        assert refusal.code == LOCKED
        # Its refusal has taken as long as that of a wrong one.
        assert logins.verified.count(FIRST) == 2


def test_the_password_that_was_not_used_for_longest_is_forgotten_at_the_bound() -> None:
    passwords = VerifiedPasswords(passwords_max=2)
    for phc in "ab":
        passwords.remember(FIRST, phc)
    assert passwords.matches(FIRST, "a")
    passwords.remember(FIRST, "c")
    assert [passwords.matches(FIRST, phc) for phc in "abc"] == [True, False, True]
