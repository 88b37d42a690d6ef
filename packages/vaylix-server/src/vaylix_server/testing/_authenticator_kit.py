"""Conformance checks for authors of authenticators.

@pytest.mark.parametrize("check", AUTHENTICATOR_CHECKS)
def test_my_verifier(check: Callable[[AuthenticatorUnderTest], None]) -> None:
    check(AuthenticatorUnderTest(MY_SCHEME.open(url), issue_token))
"""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from vaylix_server.access.tokens import THREADS_MAX, checked_identity
from vaylix_server.interfaces import CredentialRefusedError

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_server.interfaces import Verifier


@dataclass(frozen=True, slots=True)
class AuthenticatorUnderTest:
    """What the checks need to test a plugin's verifier of login tokens.

    `issue(user, expires_at)` returns a token of that user for `verifier`. The token expires at
    `expires_at`, a Unix time in seconds.
    """

    verifier: Verifier
    issue: Callable[[str, int], str]


def check_names_user_and_expiry(tested: AuthenticatorUnderTest) -> None:
    """Check that a token works repeatedly, and on several threads at once."""
    names, end = ["pod", "system:serviceaccount:shop:web"], int(time.time()) + 3600
    tokens = [tested.issue(name, end) for name in names]
    with ThreadPoolExecutor(THREADS_MAX) as threads:
        found = list(map(checked_identity, threads.map(tested.verifier.verify, tokens * 8)))
    assert [each.name for each in found] == names * 8, "a token names another user"
    assert all(time.time() < each.expires_at <= end for each in found), "an expiry is wrong"


def check_extends_no_expired_token(tested: AuthenticatorUnderTest) -> None:
    """Check that an expired token is refused, or keeps its expiry."""
    with suppress(CredentialRefusedError):
        identity = tested.verifier.verify(tested.issue("pod", int(time.time()) - 3600))
        assert identity.expires_at < time.time(), "an expired token is valid"


def check_refuses_invalid_tokens(tested: AuthenticatorUnderTest) -> None:
    """Any other error would let a client degrade HEALTH."""
    token = tested.issue("pod", int(time.time()) + 3600)
    for invalid in ("", "pod", "a.b.c", "\0\né", "x" * 16_000, token[:-4], token[::-1]):
        try:
            tested.verifier.verify(invalid)
        except CredentialRefusedError as error:
            reason = str(error)
        else:
            raise AssertionError(f"the invalid token {invalid!r:.20} is accepted")
        assert token[:-4] not in reason, "a refusal quotes the token"


AUTHENTICATOR_CHECKS: Final[tuple[Callable[[AuthenticatorUnderTest], None], ...]] = (
    check_names_user_and_expiry,
    check_extends_no_expired_token,
    check_refuses_invalid_tokens,
)
