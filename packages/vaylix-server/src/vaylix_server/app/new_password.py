"""Gives the administrator the password that a reload has read, by the rules of a start."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from vaylix_protocol import ErrorReply
from vaylix_server.access import ReconcileAdmin
from vaylix_server.access.passwords import hash_password, verify_password
from vaylix_server.write.run import FutureOwner, Run

if TYPE_CHECKING:
    from vaylix_server.commands.services import Services


# Longer than the interval in which a leader logs one change of the password.
_WAIT_SECONDS: Final = 3.5
_POLL_SECONDS: Final = 0.05


async def adopt_password(services: Services) -> str | None:
    """Have the configured password logged; return a warning unless it soon logs in."""
    user, password, cluster = services.settings.user, services.settings.password, services.cluster
    services.authenticator.mask.hide([password])
    phc = services.authenticator.hash_of(user)
    is_valid = await asyncio.to_thread(verify_password, password, phc)
    if cluster is not None:
        cluster.follow_password()
    else:
        # Also a password that follows an ALTER USER is logged, so that a start knows it as the
        # configured one. The same hash keeps the logins. Shared users follow this log.
        run = Run(owner := FutureOwner(), "")
        logged = phc if is_valid else await asyncio.to_thread(hash_password, password)
        run.change = ReconcileAdmin(user, logged)
        services.write_path.submit(run)
        if isinstance(outcome := await owner.outcome, ErrorReply):
            return f"the password has not changed: {outcome.message}; the next start applies it"
        if services.engine is not None:
            services.engine.tend_soon()
    deadline = services.loop.time() + _WAIT_SECONDS
    while True:
        if phc != (phc := services.authenticator.hash_of(user)):
            is_valid = await asyncio.to_thread(verify_password, password, phc)
        # Until a member remembers the change, its next start would repeat it over a later one.
        if (cluster is None or cluster.reconcile_password()) and is_valid:
            return None
        if services.loop.time() >= deadline:
            return (
                "the configured password is not confirmed: either the change waits for a leader or "
                "the database, or an ALTER USER has replaced it"
            )
        await asyncio.sleep(_POLL_SECONDS)
