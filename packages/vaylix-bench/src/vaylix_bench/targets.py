"""From flags and URLs to the servers that get the load. Mistakes raise `click.UsageError`."""

from __future__ import annotations

import ssl
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import unquote, urlsplit

import click

from vaylix_bench.leader import join_address
from vaylix_bench.plan import Target
from vaylix_client import ConfigurationError
from vaylix_client.internal.logins import logs_in
from vaylix_client.url import parse_url

if TYPE_CHECKING:
    from vaylix_client.url import ConnectionUrl


_REDIS_PORT: Final = 6379
# User and password of the clients, where a URL has none.
_DEFAULT_LOGIN: Final = "vaylix"


def vaylix_target(given: dict[str, Any]) -> Target:
    """Return the server of `--addr` or `--url`. Raise OSError for unusable certificate files."""
    if (given["addr"] is None) == (given["url"] is None):
        raise click.UsageError("name the server with either --addr or --url")
    if given["url"] is not None:
        try:
            url = parse_url(given["url"])
        except ConfigurationError as error:
            raise click.UsageError(f"--url: {error.message}") from None
        return _of_url(url, given)
    host, _, port = given["addr"].rpartition(":")
    if not host or not port.isdecimal():
        raise click.UsageError(f"--addr {given['addr']} is not HOST:PORT")
    if given["tls"] and given["tls_ca_cert"] is None:
        raise click.UsageError("--tls needs --tls-ca-cert")
    return Target(
        address=given["addr"],
        host=host.strip("[]"),
        port=int(port),
        username=given["username"],
        password=given["password"],
        tls=_tls(given),
    )


def _of_url(url: ConnectionUrl, given: dict[str, Any]) -> Target:
    """Read a URL as the client does: flags win, and the default login fills in the rest."""
    user = given["username"] or url.user
    password = url.password if given["password"] is None else given["password"]
    sends_login = logs_in(url, user, url.token_file or password)
    if sends_login and password is None and url.token_file is not None:
        raise click.UsageError("--url: token_file is not supported; give a user with a password")
    of_url = {
        "tls": url.tls,
        "tls_ca_cert": url.ca_cert,
        "tls_client_cert": url.client_cert,
        "tls_client_key": url.client_key,
    }
    tls = _tls({name: given[name] or value for name, value in of_url.items()})
    if tls is not None and url.socket_path is not None:
        raise click.UsageError("a local socket has no TLS")
    hosts = ((url.host, url.port), *url.other_hosts)
    return Target(
        address=url.socket_path or ",".join(join_address(*host) for host in hosts),
        host=url.host,
        port=url.port,
        username=(user or _DEFAULT_LOGIN) if sends_login else None,
        password=_DEFAULT_LOGIN if password is None else password,
        tls=tls,
        tls_name=None,
        other_hosts=url.other_hosts,
        socket_path=url.socket_path,
        is_default_password=password is None,
    )


def _tls(given: dict[str, Any]) -> ssl.SSLContext | None:
    certificate, key = given["tls_client_cert"], given["tls_client_key"]
    if not given["tls"]:
        if given["tls_ca_cert"] or certificate or key:
            raise click.UsageError("certificates need --tls")
        return None
    context = ssl.create_default_context(cafile=given["tls_ca_cert"])
    # The rule of vaylix-client; the defaults depend on the version of Python.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    if certificate is not None:
        context.load_cert_chain(certificate, key)
    return context


def redis_target(url: str) -> Target:
    """Return the server of `--compare`."""
    usage_error = click.UsageError("--compare takes redis://[USER:PASSWORD@]HOST[:PORT]")
    try:
        parts = urlsplit(url)
        port = parts.port or _REDIS_PORT
    except ValueError:
        raise usage_error from None
    if parts.scheme != "redis" or not parts.hostname:
        raise usage_error
    return Target(
        address=f"redis {parts.hostname}:{port}",
        host=parts.hostname,
        port=port,
        protocol="resp",
        username=unquote(parts.username) if parts.username else None,
        password=unquote(parts.password) if parts.password else None,
    )
