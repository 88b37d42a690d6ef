"""A refused login says whether the users of its node may be outdated."""

import pytest

import vaylix_protocol as vtp
from support.outdated_node import NEW, log_in, with_outdated_node
from vaylix_protocol import refusals

pytestmark = pytest.mark.medium


@pytest.mark.parametrize(("mode", "code"), [("redirect", "SRV-008"), ("serve", "SRV-037")])
async def test_only_a_node_that_cannot_confirm_its_users_doubts(tmp_path, monkeypatch, mode, code):
    async with with_outdated_node(tmp_path, monkeypatch, "paused", follower_mode=mode) as found:
        (outdated, *current), _ = found
        refusal = await log_in(outdated, "new", NEW)
        assert (refusal.code, refusals.is_login_in_doubt(refusal.message)) == (code, True)
        for node in current:
            assert await log_in(node, "new", "wrong") == vtp.error_reply(vtp.ErrorCode.AUTH_FAILED)
