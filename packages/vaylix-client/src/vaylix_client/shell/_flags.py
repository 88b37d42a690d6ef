"""From flags, URL, context and environment to settings. Pure, but for the password file.

The first source that has a value wins: flag, then URL or context, then environment, then default.
TLS, "no auth", "no compression" and "no recovery" are on when flag or URL asks for them.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from vaylix_client._base.login_sources import check_exclusive, login_options
from vaylix_client._base.settings import ConnectOptions, Settings, merge
from vaylix_client.errors import configuration_error
from vaylix_client.url import DEFAULT_HOST, DEFAULT_PORT, ConnectionUrl, parse_url
from vaylix_protocol.grammar import OutputMode

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from vaylix_client.contexts import Context, Contexts


class Flags(msgspec.Struct, frozen=True, kw_only=True):
    """The flags as they were typed; `None` and false mean "not given"."""

    url: str | None = None
    context: str | None = None
    data_dir: str | None = None
    host: str | None = None
    port: int | None = None
    ssl: bool = False
    tls_ca_cert: str | None = None
    tls_client_cert: str | None = None
    tls_client_key: str | None = None
    user: str | None = None
    password: str | None = None
    password_file: str | None = None
    token_file: str | None = None
    disable_auth: bool = False
    disable_compression: bool = False
    disable_recovery: bool = False
    output: str | None = None


class ShellSettings(msgspec.Struct, frozen=True, kw_only=True):
    """What the shell needs to know."""

    connections: tuple[Settings, ...]
    """Servers to try, one after the other."""
    output: OutputMode | None
    """`None` leaves it to where the output goes."""
    names_user: bool
    """Whether the user was named, and is not the default one."""
    has_password: bool
    """Whether a password or a token was given."""
    name: str | None = None
    """The name of the context."""
    critical: bool = False
    read_only: bool = False


def shell_settings(
    flags: Flags, environment: Mapping[str, str], contexts: Callable[[], Contexts]
) -> ShellSettings:
    """Merge all sources. Raise `ConfigurationError` (CLI-003, CLI-008)."""
    urls, context = _servers(flags, environment, contexts)
    first = urls[0]
    options = _options(flags) | login_options(
        first,
        None if context is None else context.password_file,
        environment,
        has_data_dir=flags.data_dir is not None,
        user=flags.user,
        password=flags.password,
        password_file=flags.password_file,
        token_file=flags.token_file,
    )
    from_url = flags.url is not None
    merged = [merge(url, options, from_url=from_url) for url in urls]
    connections = [
        # The published client waits as long as it takes for a reply; a snapshot may take minutes.
        # Only a server that cannot be reached is given up.
        replace(one, host=host, port=port, other_hosts=(), call_timeout_seconds=None, kinds=True)
        for one in merged
        for host, port in ((one.host, one.port), *one.other_hosts)
    ]
    output = first.output or flags.output
    return ShellSettings(
        connections=tuple(connections),
        output=None if output is None else OutputMode(output),
        names_user=bool(options.get("user") or first.user),
        has_password=not merged[0].is_default_password,
        name=None if context is None else context.name,
        critical=context is not None and context.critical,
        read_only=context is not None and context.read_only,
    )


def _servers(
    flags: Flags, environment: Mapping[str, str], contexts: Callable[[], Contexts]
) -> tuple[list[ConnectionUrl], Context | None]:
    """Return the servers to try, and the context they are from."""
    check_exclusive({"--url": flags.url, "--context": flags.context, "--data-dir": flags.data_dir})
    if flags.url is not None:
        return [parse_url(flags.url)], None
    if flags.data_dir is not None:
        return [ConnectionUrl(socket_path=str(Path(flags.data_dir) / "server.sock"))], None
    context = None
    if flags.context is not None:
        context = contexts().find(flags.context)
    elif flags.host is None and flags.port is None:
        if environment.get("VAYLIX_URL"):
            return [parse_url(environment["VAYLIX_URL"])], None
        context = contexts().find()
    if context is not None:
        return [parse_url(url) for url in context.urls], context
    if flags.host is not None and (flags.host.count(":") == 1 or "://" in flags.host):
        raise configuration_error("--host takes no port and no URL; write --url HOST:PORT")
    port = DEFAULT_PORT if flags.port is None else flags.port
    return [ConnectionUrl(host=flags.host or DEFAULT_HOST, port=port)], None


def _options(flags: Flags) -> ConnectOptions:
    options: ConnectOptions = {
        "ssl": flags.ssl,
        "authenticate": not flags.disable_auth,
        "recover": not flags.disable_recovery,
        # An empty path leaves the choice to the URL.
        "ca_cert": flags.tls_ca_cert or "",
        "client_cert": flags.tls_client_cert or "",
        "client_key": flags.tls_client_key or "",
    }
    if flags.disable_compression:
        options["compression"] = False
    return options
