"""The command `vaylix-tui`."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from functools import partial
from typing import TYPE_CHECKING, cast

import click

from vaylix_client.contexts import read_contexts
from vaylix_client.errors import ClientError
from vaylix_client.flags import LocalPath, tls_flags
from vaylix_client.url import DEFAULT_HOST, DEFAULT_PORT
from vaylix_protocol.internal import EscapingCommand
from vaylix_tui.platform import on_signal
from vaylix_tui.settings import is_ascii_terminal, resolve

if TYPE_CHECKING:
    from vaylix_client import ConnectOptions


_EPILOG = """\b
Examples:
  vaylix-tui                            the server on this machine, or your default context
  vaylix-tui prod-eu                    a context of ~/.config/vaylix/config.toml
  vaylix-tui db1:9173                   a server; the other members are discovered
  vaylix-tui vaylix://ada@db1?ssl=true  the same, with a user and TLS
  vaylix-tui db1:9173 --ssl --tls-ca-cert ca.pem
                                        with TLS and a private CA
  vaylix-tui --data-dir /var/lib/vaylix the server of this directory, without a password

\b
Environment: VAYLIX_URL, VAYLIX_USER, VAYLIX_PASSWORD, VAYLIX_PASSWORD_FILE, VAYLIX_TOKEN_FILE,
NO_COLOR."""


def _address_overrides(
    _context: click.Context, _parameter: click.Parameter, values: tuple[str, ...]
) -> dict[str, str]:
    overrides = {}
    for value in values:
        name, _, address = value.partition("=")
        if not name or ":" not in address:
            raise click.BadParameter(f"{value} is not NAME=HOST:PORT")
        overrides[name] = address
    return overrides


class _Command(EscapingCommand, click.Command):
    pass


@click.command(
    name="vaylix-tui",
    cls=_Command,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
    epilog=_EPILOG,
)
@click.argument("servers", metavar="[CONTEXT | HOST:PORT... | URL...]", nargs=-1)
@click.option("--url", "urls", metavar="URL", multiple=True, help="The same as a URL argument.")
@click.option("--host", help=f"The host of a server.  [default: {DEFAULT_HOST}]")
@click.option(
    "--port",
    type=click.IntRange(1, 65535),
    metavar="PORT",
    help=f"Its port.  [default: {DEFAULT_PORT}]",
)
@click.option(
    "--data-dir",
    type=LocalPath(),
    metavar="PATH",
    help="The server of this directory, on this machine.",
)
@tls_flags
@click.option("--user", help="Log in as this user.  [default: vaylix]")
@click.option(
    "--password-file",
    type=LocalPath(),
    metavar="PATH",
    help="A file whose first line is the password.",
)
@click.option(
    "--token-file", type=LocalPath(), metavar="PATH", help="Log in with the token in this file."
)
@click.option("--only", is_flag=True, help="Poll only the given servers; do not discover members.")
@click.option(
    "--address",
    "overrides",
    metavar="NAME=HOST:PORT",
    multiple=True,
    callback=_address_overrides,
    help="Override the advertised address of a member, for example with a tunnel.",
)
@click.option("--ascii", "is_ascii", is_flag=True, help="Draw with ASCII characters only.")
@click.option("--mouse", is_flag=True, help="Capture the mouse.")
@click.version_option(package_name="vaylix-tui", message="%(prog)s %(version)s")
def main(  # noqa: PLR0913 - one for each flag
    *,
    servers: tuple[str, ...],
    urls: tuple[str, ...],
    host: str | None,
    port: int | None,
    data_dir: str | None,
    ssl: str,
    tls_ca_cert: str | None,
    tls_client_cert: str | None,
    tls_client_key: str | None,
    user: str | None,
    password_file: str | None,
    token_file: str | None,
    only: bool,
    overrides: dict[str, str],
    is_ascii: bool,
    mouse: bool,
) -> None:
    """Monitor the health and fault tolerance of a cluster, and administer it."""
    if ssl not in {"true", "false"}:
        # The flag stood without a value in front of a server.
        servers, ssl = (ssl, *servers), "true"
    tls = {
        "ssl": ssl == "true",
        "ca_cert": tls_ca_cert,
        "client_cert": tls_client_cert,
        "client_key": tls_client_key,
    }
    try:
        settings = resolve(
            (*servers, *(url if "://" in url else f"vaylix://{url}" for url in urls)),
            os.environ,
            read_contexts,
            host=host,
            port=port,
            data_dir=data_dir,
            tls=cast("ConnectOptions", {name: value for name, value in tls.items() if value}),
            user=user,
            password_file=password_file,
            token_file=token_file,
            places=overrides,
            finds_members=not only,
            is_ascii=is_ascii or is_ascii_terminal(os.environ),
        )
    except ClientError as error:
        raise click.ClickException(str(error)) from error
    if not (sys.stdin.isatty() and sys.stderr.isatty()):
        raise click.ClickException("the console needs a terminal; in a script, use vaylix-client")
    # Imported late: --help and usage errors do not need Textual.
    from vaylix_tui.app import Console  # noqa: PLC0415
    from vaylix_tui.panels import load_panels  # noqa: PLC0415

    console = Console(settings, load_panels())

    async def run() -> None:
        # Exit through Textual, which restores the terminal.
        for number in (signal.SIGINT, signal.SIGTERM):
            on_signal(number, partial(console.exit, return_code=128 + number))
        await console.run_async(mouse=mouse)

    asyncio.run(run())
    sys.exit(console.return_code or 0)
