"""Certificates: validated on load, and reloaded while the server runs."""

from __future__ import annotations

import codecs
import ssl
import time
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from vaylix_server.errors import StartupError

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from pathlib import Path

    from vaylix_server.settings import Settings
    from vaylix_server.telemetry.event_log import EventLog
    from vaylix_server.telemetry.metrics import Metrics
    from vaylix_server.telemetry.problems import Problems


POLL_SECONDS = 5.0
# Within this many days of expiry, a warning is logged daily.
WARNING_DAYS: Final = 30
_DAY_SECONDS: Final = 86_400
_VERSIONS: Final = {"1.2": ssl.TLSVersion.TLSv1_2, "1.3": ssl.TLSVersion.TLSv1_3}
_BYTE_ORDER_MARKS: Final = (codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)


def server_context(settings: Settings) -> ssl.SSLContext:
    """Return the context for connections that are accepted. Raises `StartupError`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = _VERSIONS[settings.tls_min_version]
    context.options |= ssl.OP_NO_RENEGOTIATION
    if settings.tls_cert is None or settings.tls_key is None:
        raise _invalid("--ssl needs a certificate and its key", "give --tls-cert and --tls-key")
    _load_identity(context, settings.tls_cert, settings.tls_key)
    if settings.tls_client_ca is not None:
        context.verify_mode = ssl.CERT_REQUIRED
        _trust(context, settings.tls_client_ca)
    return context


def client_context(settings: Settings) -> ssl.SSLContext:
    """Return the context for a connection to another node. Raises `StartupError`.

    This node presents its own certificate, and trusts the CAs of `--tls-peer-ca`, or else those
    of `--tls-client-ca`, or else those of the system.
    """
    authorities = settings.tls_peer_ca or settings.tls_client_ca
    context = dialing_context(authorities, settings.tls_cert, settings.tls_key)
    context.minimum_version = _VERSIONS[settings.tls_min_version]
    return context


def dialing_context(
    authorities: Path | None, certificate: Path | None, key: Path | None
) -> ssl.SSLContext:
    """Return a client context that trusts these CAs, or the system's, and presents a certificate.

    Raises `StartupError`.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if authorities is None:
        context.load_default_certs()
    else:
        _trust(context, authorities)
    if certificate is not None and key is not None:
        _load_identity(context, certificate, key)
    return context


class Certificates:
    """The certificate in service, if TLS is on. Used on the loop's thread only.

    It is reloaded on demand and when its files change. Open connections keep the old one, and so
    do new ones while the new certificate is invalid, or not valid yet.
    """

    def __init__(
        self, settings: Settings, *, problems: Problems, metrics: Metrics, log: EventLog
    ) -> None:
        self._settings = settings
        self._problems = problems
        self._metrics = metrics
        self._log = log
        # For the next connection that is accepted, or made to another node; None without TLS.
        self.context: ssl.SSLContext | None = None
        self.dialing_context: ssl.SSLContext | None = None
        self.expires_at: datetime | None = None
        # Records reloads, once there is an audit log.
        self.record: Callable[[str, Mapping[str, str]], None] | None = None
        self.reloaded_ms: int | None = None
        self.failed_ms: int | None = None
        files = (settings.tls_cert, settings.tls_key, settings.tls_client_ca, settings.tls_peer_ca)
        self._files = [path for path in files if path is not None]
        self._loaded_state: list[tuple[int, int, int] | None] = []
        self._last_state = self._loaded_state
        self._next_poll_at = 0.0
        # When the certificate in the files becomes valid, if that is why it is not in service.
        self._pending_from: datetime | None = None
        self._warned_of_days: int | None = None

    @property
    def expires_ms(self) -> int | None:
        """When the certificate expires; None without TLS."""
        return None if self.expires_at is None else int(self.expires_at.timestamp()) * 1000

    @property
    def days_left(self) -> int | None:
        """Whole days until the certificate expires, 0 at least; None without TLS."""
        if self.expires_at is None:
            return None
        return max(0, (self.expires_at - datetime.now(UTC)).days)

    def load(self) -> None:
        """Load the certificate for the first time. Raises `StartupError`."""
        if self._settings.ssl:
            self._load()
            self._log.info("server.tls", self._described)
            self._watch_expiry()
        elif self._files:
            raise _invalid("TLS files are given, but --ssl is false", "set --ssl to true")

    def reload(self) -> str:
        """Reload the certificate and describe it. Raises `StartupError` and keeps the old."""
        now_ms = time.time_ns() // 1_000_000
        try:
            self._load()
        except StartupError as error:
            self.failed_ms = now_ms
            self._record({"result": "error", "error_code": error.code})
            self._problems.report(
                "certificate_not_loaded", f"the previous certificate stays in service: {error}"
            )
            raise
        self.reloaded_ms = now_ms
        self._record({"result": "ok"})
        self._problems.resolve("certificate_not_loaded")
        self._watch_expiry()
        return self._described

    def poll(self, now: float) -> None:
        """Reload the files if they changed; `now` is the loop's time. Call periodically."""
        if self.context is None or now < self._next_poll_at:
            return
        self._next_poll_at = now + POLL_SECONDS
        self._watch_expiry()
        state = self._state_of_files()
        # They are written one after the other: wait until they stay as they are.
        is_settled, self._last_state = state == self._last_state, state
        is_due = self._pending_from is not None and self._pending_from <= datetime.now(UTC)
        if is_settled and (is_due or state != self._loaded_state):
            try:
                self._log.info("server.tls", f"files changed: {self.reload()}")
            except StartupError:
                # It has been reported.
                return

    def _record(self, details: Mapping[str, str]) -> None:
        if self.record is not None:
            self.record("tls_reload", details)

    def _load(self) -> None:
        self._loaded_state = self._last_state = self._state_of_files()
        self._pending_from = None
        context, dialing = server_context(self._settings), client_context(self._settings)
        assert self._settings.tls_cert is not None
        leaf = _leaf(self._settings.tls_cert)
        if leaf.not_valid_before_utc > datetime.now(UTC):
            early = f"{self._settings.tls_cert} is not valid before {leaf.not_valid_before_utc}"
            if self.context is not None:
                self._pending_from = leaf.not_valid_before_utc
                raise _invalid(early, "it will be loaded then; check the clock if that is past")
            # There is no other one, and the clocks of the clients decide.
            self._log.warning("server.tls", f"{early}; clients refuse it until then")
        self.expires_at = leaf.not_valid_after_utc
        self.context, self.dialing_context = context, dialing

    @property
    def _described(self) -> str:
        assert self.expires_at is not None
        return f"the certificate is valid until {self.expires_at:%Y-%m-%d}, {self.days_left} days"

    def _watch_expiry(self) -> None:
        """Update the metric, log a warning once a day, and degrade HEALTH once expired."""
        assert self.expires_at is not None
        days = self._metrics.certificate_days_left = self.days_left
        assert days is not None
        if self.expires_at <= datetime.now(UTC):
            self._problems.report("certificate_expired", f"on {self.expires_at:%Y-%m-%d}; renew it")
            return
        self._problems.resolve("certificate_expired")
        if days <= WARNING_DAYS and days != self._warned_of_days:
            self._log.warning("server.tls", f"{self._described}; renew it")
        self._warned_of_days = days

    def _state_of_files(self) -> list[tuple[int, int, int] | None]:
        return [_state_of(path) for path in self._files]


def _state_of(path: Path) -> tuple[int, int, int] | None:
    try:
        found = path.stat()
    except OSError:
        return None
    return found.st_ino, found.st_size, found.st_mtime_ns


def _load_identity(context: ssl.SSLContext, certificate: Path, key: Path) -> None:
    """Load a certificate and its key into the context; reject an expired one."""

    def refuse() -> str:
        raise _invalid(f"the key {key} is encrypted", "decrypt it with `openssl pkey`")

    leaf = _leaf(certificate)
    expires_at = leaf.not_valid_after_utc
    if expires_at <= datetime.now(UTC):
        raise _invalid(f"the certificate {certificate} expired on {expires_at}", "renew it")
    key_pem = _read(key, code="SRV-004", name="Filesystem I/O Failure")
    try:
        context.load_cert_chain(certificate, key, password=refuse)
    except OSError as error:
        mismatch = _mismatch(leaf, key_pem)
        if mismatch is not None:
            raise _invalid(
                f"the key {key} does not belong to the first certificate in {certificate}: "
                f"{mismatch}",
                "put the server's own certificate first, and give its key",
            ) from None
        raise _invalid(
            f"OpenSSL refuses {certificate} or {key}: {_reason_of(error)}",
            "both must be PEM files, the key without a password",
        ) from None


def _mismatch(certificate: x509.Certificate, key_pem: bytes) -> str | None:
    """Return how a key differs from that of the certificate; None if equal or unreadable."""
    try:
        given = load_pem_private_key(key_pem, password=None).public_key()
        wanted = certificate.public_key()
    except (TypeError, ValueError, UnsupportedAlgorithm):
        return None
    # Such as RSAPublicKey and ECPublicKey.
    kinds = [type(key).__name__.removesuffix("PublicKey") for key in (given, wanted)]
    if kinds[0] != kinds[1]:
        return f"its type is {kinds[0]}, and the certificate is for the type {kinds[1]}"
    return None if given == wanted else f"the certificate is for another {kinds[0]} key"


def _trust(context: ssl.SSLContext, authorities: Path) -> None:
    _parse(authorities)
    try:
        context.load_verify_locations(authorities)
    except OSError as error:
        raise _invalid(
            f"OpenSSL refuses {authorities}: {_reason_of(error)}", "give a PEM file"
        ) from None


def _reason_of(error: OSError) -> str:
    """Return why OpenSSL, or the file system, refuses a file."""
    return (error.reason if isinstance(error, ssl.SSLError) else None) or str(error)


def _leaf(path: Path) -> x509.Certificate:
    return _parse(path)[0]


def _parse(path: Path) -> list[x509.Certificate]:
    """Return the certificates of a file, one at least."""
    try:
        return x509.load_pem_x509_certificates(_read(path))
    except ValueError:
        # The text of the error is about the library.
        raise _invalid(
            f"{path} holds no valid certificate", "give a PEM file, with a line BEGIN CERTIFICATE"
        ) from None


def _read(path: Path, code: str = "SRV-010", name: str = "TLS Configuration Invalid") -> bytes:
    try:
        data = path.read_bytes()
    except OSError as error:
        what = f"cannot read {path}: {error.strerror}"
        raise StartupError(code, name, what, "check the path and its permissions") from None
    if data.startswith(_BYTE_ORDER_MARKS):
        raise _invalid(f"{path} begins with a byte order mark", "save it as plain ASCII")
    return data


def _invalid(what: str, remedy: str) -> StartupError:
    return StartupError("SRV-010", "TLS Configuration Invalid", what, remedy)
