"""Open one asyncio connection: TCP, TLS, hello, login, all within one timeout."""

from __future__ import annotations

import asyncio
from math import inf
from typing import TYPE_CHECKING, Final

from vaylix_client._leader_watch import LeaderWatch
from vaylix_client._link import Link
from vaylix_client._route import PAUSE_SECONDS, NodeStatus, Route, concerns_one_node
from vaylix_client._session import Cause
from vaylix_client._wire import (
    add_login_hint,
    check_login,
    dial_error,
    hello_error,
    login_failure,
    new_connection,
    new_request_ids,
    tls_context,
)
from vaylix_client.errors import ClientError
from vaylix_protocol import Auth, Health

if TYPE_CHECKING:
    import ssl
    from collections.abc import Callable

    from vaylix_client._session import Outcome
    from vaylix_client._settings import Settings
    from vaylix_protocol import Reply

__all__ = ["dial", "dial_leader"]

_GIVEN_UP: Final = Cause.io_error("given up while connecting")


async def dial(settings: Settings, login: tuple[str, str] | None) -> Link:
    """Return a connection that is ready for calls.

    Raise `ConnectError`, a `ServerError` when the login is refused, `InvalidCallError` when it
    cannot be put on the wire, and `ConfigurationError` for unusable names and files.
    """
    context = None if settings.tls is None else tls_context(settings.tls)
    try:
        async with asyncio.timeout(settings.connect_timeout_seconds):
            return await _open(settings, login, context)
    except ClientError as error:
        add_login_hint(error, settings, login)
        raise
    except (OSError, ValueError) as error:
        raise dial_error(error, settings) from error


async def dial_leader(
    route: Route,
    login: tuple[str, str] | None,
    left_address: str | None,
    node_seconds: Callable[[], float] = lambda: inf,
) -> Link:
    """Return a connection to the one server of a route, or to the node that leads the cluster.

    `left_address` is that of the connection that it replaces. `node_seconds` says how long the
    caller can wait for the next node of a cluster. Raise the same as `dial`.
    """
    if route.is_single:
        return await dial(route.only, login)
    loop = asyncio.get_running_loop()
    deadline = loop.time() + route.connect_seconds
    failure: ClientError = route.no_leader()
    while loop.time() < deadline:
        for node in route.candidates(left_address):
            if (left := deadline - loop.time()) <= 0:
                break
            try:
                limited = route.limited(node, left, node_seconds())
                link, health = await _dial_for_health(limited, login)
            except ClientError as error:
                if not concerns_one_node(error):
                    raise
                if route.is_time_enough(left):
                    failure = error
                continue
            status = NodeStatus.of(health)
            if route.accepts(node, status):
                link.watch_leader(LeaderWatch(route, node, status, login), _health_of)
                return link
            await link.close()
        await asyncio.sleep(PAUSE_SECONDS)
    raise failure


async def _dial_for_health(settings: Settings, login: tuple[str, str] | None) -> tuple[Link, Reply]:
    """Return a connection and its answer to HEALTH. Raise `ClientError`."""
    link = await dial(settings, login)
    try:
        async with asyncio.timeout(settings.connect_timeout_seconds):
            health = await link.exchange(Health(), reads_only=True)
    except TimeoutError as error:
        health = dial_error(error, settings)
    except BaseException:
        link.abort(_GIVEN_UP)
        raise
    if isinstance(health, ClientError):
        link.abort(_GIVEN_UP)
        raise health
    return link, health


async def _health_of(node: Settings, login: tuple[str, str] | None) -> Outcome:
    try:
        link, health = await _dial_for_health(node, login)
    except ClientError as error:
        return error
    await link.close()
    return health


async def _open(
    settings: Settings, login: tuple[str, str] | None, context: ssl.SSLContext | None
) -> Link:
    link = Link(settings, new_connection(settings), new_request_ids())
    try:
        loop = asyncio.get_running_loop()
        if settings.socket_path is None:
            await loop.create_connection(
                lambda: link,
                settings.host,
                settings.port,
                ssl=context,
                server_hostname=None if context is None else settings.tls_name,
            )
        else:
            await loop.create_unix_connection(lambda: link, settings.socket_path)
        await link.close_with_loop()
        _check(await link.ready, settings)
        if login is not None:
            await _log_in(link, login)
    except BaseException:
        link.abort(_GIVEN_UP)
        raise
    return link


def _check(failure: Cause | None, settings: Settings) -> None:
    if failure is not None:
        raise hello_error(failure, settings)


async def _log_in(link: Link, login: tuple[str, str]) -> None:
    outcome = await link.exchange(Auth(*login), reads_only=False)
    failure = login_failure(outcome)
    if failure is not None:
        raise failure
    check_login(outcome)
