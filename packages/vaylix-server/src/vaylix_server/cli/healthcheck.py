"""`vaylix healthcheck`: whether a server answers, and whether it is ready for clients.

Containers run this every few seconds, so it imports little.
"""

from __future__ import annotations

import os
import re
import socket
import sys
from collections import deque
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from vaylix_protocol import (
    Auth,
    Command,
    Connection,
    ConnectionBroken,
    ConnectionSettings,
    Entries,
    ErrorReply,
    Health,
    NotFound,
    Ping,
    Reply,
    Response,
    Role,
    ServerHello,
)
from vaylix_protocol.internal import EscapingCommand, say
from vaylix_server.errors import ServerError, StartupError

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence


DEFAULT_HOST = "127.0.0.1"
DEFAULT_PORT = 9173
PORT_MAX = 65_535
_SOCKET_NAME = "server.sock"
_READ_BYTES = 65_536
# The longest wait that poll(2) takes.
_WAIT_MS_MAX = 2**31 - 1
_SEE_LOG = "see the log of the server"
# What versions of OpenSSL say about an answer in plaintext.
_AT_PLAIN_PORT = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE")
_REMEDIES: dict[str | None, str] = {"TRN-014": "check the port", "SRV-011": "add --ssl"}


@dataclass(frozen=True, slots=True, kw_only=True)
class _Options:
    """What was given on the command line, or by variables."""

    kind: str
    config: str | None
    data_dir: Path | None
    host: str | None
    port: int | None
    user: str | None
    password: str | None
    timeout_ms: int
    ssl: bool
    tls_ca_cert: Path | None
    tls_client_cert: Path | None
    tls_client_key: Path | None

    def check(self) -> None:
        """Refuse options that contradict each other."""
        if not self.ssl and (self.tls_ca_cert or self.tls_client_cert or self.tls_client_key):
            raise click.UsageError("the --tls-* options require --ssl")
        if (self.tls_client_cert is None) != (self.tls_client_key is None):
            raise click.UsageError("--tls-client-cert and --tls-client-key must be given together")

    def address(self, environ: Mapping[str, str]) -> Path | tuple[str, int]:
        """Return the local socket of the server, or a host and a port."""
        if self.data_dir is not None:
            # No fallback to the default port, where another server may answer.
            return self.data_dir / _SOCKET_NAME
        local = _local_socket(environ)
        if self.host is None and self.port is None and not self.ssl and local.is_socket():
            return local
        port = _server_port(environ) if self.port is None else self.port
        return (self.host or DEFAULT_HOST).strip("[]"), port

    def login(self, environ: Mapping[str, str]) -> tuple[str, str] | None:
        """Return the credentials, if any; raises `StartupError` if only one is given."""
        user, password = self.user, self.password
        if password is None and user in (None, environ.get("VAYLIX_USER")):
            user, password = environ.get("VAYLIX_USER"), environ.get("VAYLIX_PASSWORD")
        if user and password:
            return user, password
        if self.user is None and self.password is None:
            return None
        raise StartupError(
            "SRV-030",
            "Invalid Arguments",
            "healthcheck authentication requires both username and password",
            "give both, or neither",
        )

    def connect(self, address: Path | tuple[str, int]) -> socket.socket:
        """Return a connection whose reads and writes have the time limit."""
        timeout_seconds = min(self.timeout_ms, _WAIT_MS_MAX) / 1000
        if isinstance(address, Path):
            local = socket.socket(socket.AF_UNIX)
            local.settimeout(timeout_seconds)
            try:
                local.connect(str(address))
            except OSError:
                local.close()
                raise
            return local
        if not self.ssl:
            return socket.create_connection(address, timeout_seconds)
        # Slow to import.
        from vaylix_server.system.certificates import dialing_context  # noqa: PLC0415

        context = dialing_context(self.tls_ca_cert, self.tls_client_cert, self.tls_client_key)
        plain = socket.create_connection(address, timeout_seconds)
        return context.wrap_socket(plain, server_hostname=address[0])


class _Probe:
    """A blocking connection with one request in flight at a time."""

    def __init__(self, connected: socket.socket, *, logs_in: bool) -> None:
        self._socket = connected
        self._connection = Connection(
            Role.CLIENT, ConnectionSettings(client_name="vaylix-healthcheck", auth_intent=logs_in)
        )
        self._replies: deque[Reply] = deque()
        self._is_handshake_done = False
        self._sent = 0
        self._socket.sendall(self._connection.hello())
        while not self._is_handshake_done:
            self._read()

    def ask(self, command: Command, kind: str) -> Reply:
        """Return the reply; raises `StartupError` if it is an error."""
        self._sent += 1
        self._socket.sendall(self._connection.send_request(self._sent.to_bytes(16, "big"), command))
        while not self._replies:
            self._read()
        reply = self._replies.popleft()
        if isinstance(reply, ErrorReply):
            detail = f"[{reply.code}] {reply.message}"
            raise _failed(f"{kind} probe returned status Error: {detail}")
        if isinstance(reply, NotFound):
            raise _failed(f"{kind} probe returned status NotFound")
        return reply

    def _read(self) -> None:
        data = self._socket.recv(_READ_BYTES)
        if not data:
            raise _failed("the server has closed the connection")
        for event in self._connection.receive_data(data):
            if isinstance(event, Response):
                self._replies.append(event.reply)
            elif isinstance(event, ServerHello) and event.error_code is None:
                self._is_handshake_done = True
            elif isinstance(event, ConnectionBroken):
                why = event.error.message.replace("response id", "healthcheck response id")
                if not self._is_handshake_done:
                    code = event.error.error_code.code
                    raise _failed(f"the reply is not VTP2: [{code}] {why}", "check the port")
                raise _failed(why)
            elif isinstance(event, ServerHello):
                detail = f"[{event.error_code}] {event.error_message}"
                remedy = _REMEDIES.get(event.error_code, _SEE_LOG)
                raise _failed(f"the server rejected the handshake: {detail}", remedy)
            else:
                raise _failed("the server has closed the connection")


def _path_option(_ctx: click.Context, param: click.Parameter, text: str | None) -> Path | None:
    return None if text is None else Path(_as_meant(text, param.opts[0]))


class _Command(EscapingCommand, click.Command):
    pass


@click.command(cls=_Command, context_settings={"help_option_names": ["--help", "-h"]})
@click.option(
    "--kind",
    type=click.Choice(("liveness", "readiness")),
    default="liveness",
    envvar="VAYLIX_HEALTHCHECK_KIND",
    help="`liveness` checks that the server answers, `readiness` that it can serve clients.",
)
@click.option(
    "--data-dir",
    type=click.Path(),
    callback=_path_option,
    help="Check the server of this data directory, through its Unix socket.",
)
@click.option(
    "--config",
    metavar="PATH",
    help="Check the server of this TOML file; flags and variables override it. (VAYLIX_CONFIG)",
)
@click.option(
    "--host",
    envvar="VAYLIX_HEALTHCHECK_HOST",
    help="Server host; 127.0.0.1 when unset. Without --host, --port and --ssl, the server's Unix "
    "socket is used if it exists.",
)
@click.option(
    "--port",
    type=click.IntRange(0, PORT_MAX),
    envvar="VAYLIX_HEALTHCHECK_PORT",
    help="Server port; VAYLIX_PORT or 9173 when unset.",
)
@click.option(
    "--user",
    envvar=["VAYLIX_HEALTHCHECK_USER", "VAYLIX_USER"],
    help="User for the readiness check.",
)
@click.option(
    "--password",
    envvar=["VAYLIX_HEALTHCHECK_PASSWORD", "VAYLIX_PASSWORD"],
    help="Password for the readiness check; not needed on the Unix socket.",
)
@click.option(
    "--timeout-ms",
    type=click.IntRange(1),
    default=2000,
    envvar="VAYLIX_HEALTHCHECK_TIMEOUT_MS",
    help="Timeout for connecting, and for each reply.",
)
@click.option("--ssl", is_flag=True, envvar="VAYLIX_HEALTHCHECK_SSL", help="Use TLS.")
@click.option(
    "--tls-ca-cert",
    type=click.Path(),
    callback=_path_option,
    envvar="VAYLIX_HEALTHCHECK_TLS_CA_CERT",
    help="PEM file with the CA certificates to trust instead of the system's.",
)
@click.option(
    "--tls-client-cert",
    type=click.Path(),
    callback=_path_option,
    envvar="VAYLIX_HEALTHCHECK_TLS_CLIENT_CERT",
    help="PEM file with the client certificate.",
)
@click.option(
    "--tls-client-key",
    type=click.Path(),
    callback=_path_option,
    envvar="VAYLIX_HEALTHCHECK_TLS_CLIENT_KEY",
    help="PEM file with the client certificate's private key.",
)
def healthcheck(**given: Any) -> None:  # noqa: ANN401 - what click gives
    """Check a server's liveness or readiness.

    Exits with 0 if it is healthy; otherwise prints the reason and exits with 1.
    """
    # The flag wins over variables that name a host, a port or TLS.
    source = click.get_current_context().get_parameter_source
    if given["data_dir"] and ParameterSource.COMMANDLINE in map(source, ("host", "port", "ssl")):
        raise click.UsageError("--data-dir excludes --host, --port and --ssl")
    if given["config"] is None:
        given["config"] = click.get_current_context().find_root().params.get("config")
    options = _Options(**given)
    options.check()
    try:
        _probe(options)
    except ServerError as error:
        say(str(error))
        sys.exit(1)


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the command; `arguments` defaults to those after its name. Always raises SystemExit."""
    words = sys.argv[2:] if arguments is None else list(arguments)
    healthcheck.main(args=words, prog_name="vaylix healthcheck")


def _probe(options: _Options) -> None:
    """Raise `StartupError` unless the server is healthy."""
    environ = _server_variables(options.config)
    address, login = options.address(environ), None
    if options.kind == "readiness" and not isinstance(address, Path):
        login = options.login(environ)
    where = str(address) if isinstance(address, Path) else f"{address[0]}:{address[1]}"
    try:
        connected = options.connect(address)
    except (socket.gaierror, UnicodeError) as error:
        raise _failed(f"failed to resolve {where}: {error}") from None
    except OSError as error:
        is_plain = getattr(error, "reason", None) in _AT_PLAIN_PORT
        remedy = "this port has no TLS: check it, or leave out --ssl" if is_plain else _SEE_LOG
        raise _failed(f"failed to connect to {where}: {error}", remedy) from None
    with connected:
        try:
            probe = _Probe(connected, logs_in=login is not None)
            if login is not None:
                probe.ask(Auth(*login), "authentication")
            reply = probe.ask(Ping() if options.kind == "liveness" else Health(), options.kind)
        except OSError as error:
            raise _failed(f"no answer from {where}: {error}") from None
    if isinstance(reply, Entries) and dict(reply.pairs).get(b"ready") != b"true":
        reason = dict(reply.pairs).get(b"reason", b"").decode()
        raise _failed(f"readiness probe returned ready=false: {reason}")


def _server_variables(config: str | None) -> Mapping[str, str]:
    """Return the environment, extended by the settings in the server's configuration files."""
    if config is None and os.environ.keys().isdisjoint(("VAYLIX_CONFIG", "VAYLIX_PASSWORD_FILE")):
        return _environment()
    # Slow to import.
    from vaylix_server.settings.reading import (  # noqa: PLC0415
        read_configuration,
        read_file_settings,
        variable_of,
    )

    names = ["data_dir", "local_socket", "port"]
    try:
        settings = read_configuration({}, os.environ, config).settings
    except ServerError as error:
        # They may be complete only with the flags of the server.
        if config is not None:
            found = read_file_settings(config, [*names, "user", "password"])
            return {**{variable_of(name): str(found[name]) for name in found}, **_environment()}
        say(f"ignoring the configuration of the server: {error}")
        return _environment()
    if not settings.uses_default_credentials:
        names += ["user", "password"]
    values = {variable_of(name): getattr(settings, name) for name in names}
    return os.environ | {name: str(value) for name, value in values.items() if value is not None}


def _environment() -> Mapping[str, str]:
    """Return the environment, with the paths that locate the server as the server reads them."""
    names = os.environ.keys() & {"VAYLIX_DATA_DIR", "VAYLIX_LOCAL_SOCKET"}
    return os.environ | {name: _as_meant(os.environ[name], name) for name in names}


def _as_meant(text: str, source: str) -> str:
    """Return a path as the server reads it. Raises UsageError."""
    if re.fullmatch(r"[\w./-]*", text):
        return text
    # Slow to import.
    from vaylix_server.settings.quoting import read_path  # noqa: PLC0415

    try:
        return read_path(text, source)
    except ServerError as error:
        raise click.UsageError(str(error)) from None


def _local_socket(environ: Mapping[str, str]) -> Path:
    """Return where a server with these variables has its local socket."""
    given = environ.get("VAYLIX_LOCAL_SOCKET")
    return Path(given or Path(environ.get("VAYLIX_DATA_DIR", "default.vaylix"), _SOCKET_NAME))


def _server_port(environ: Mapping[str, str]) -> int:
    """Return the port of a server with this environment; like it, ignore a Kubernetes URL."""
    port = environ.get("VAYLIX_PORT", "").strip()
    return int(port) if port.isdecimal() and int(port) <= PORT_MAX else DEFAULT_PORT


def _failed(what: str, remedy: str = _SEE_LOG) -> StartupError:
    return StartupError("SRV-039", "Healthcheck Failed", what, remedy)
