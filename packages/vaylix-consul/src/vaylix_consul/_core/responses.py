"""Responses, errors, and their bytes."""

from __future__ import annotations

from http import HTTPStatus
from typing import Final

import msgspec

from vaylix_protocol import ErrorCode, ErrorReply, without_credentials

JSON: Final = b"application/json"
TEXT: Final = b"text/plain; charset=utf-8"
_ERROR_CHARACTERS_MAX: Final = 4096
CONTINUE: Final = b"HTTP/1.1 100 Continue\r\n\r\n"

_PHRASES: Final = {status.value: status.phrase.encode() for status in HTTPStatus}
_HEAD: Final = (
    b"HTTP/1.1 %d %b\r\nContent-Type: %b\r\nContent-Length: %d\r\nConnection: %b\r\n"
    b"Cache-Control: no-store\r\nX-Content-Type-Options: nosniff\r\n"
    b"Content-Security-Policy: sandbox\r\n"
    b"X-Consul-KnownLeader: true\r\nX-Consul-LastContact: 0\r\n%b\r\n"
)
# Consul's clients look for these words. All other errors get 500, the only status that they retry.
_REFUSALS: Final = {
    ErrorCode.AUTH_REQUIRED.code: (403, "Permission denied: "),
    ErrorCode.PERMISSION_DENIED.code: (403, "Permission denied: "),
    ErrorCode.AUTH_FAILED.code: (403, "ACL not found: the token must be USER:PASSWORD; "),
    ErrorCode.LOCKED_OUT.code: (403, "Permission denied: "),
    ErrorCode.QUOTA_EXCEEDED.code: (413, ""),
    ErrorCode.RATE_LIMITED.code: (429, ""),
    ErrorCode.CONNECTION_SLOTS_CLOSED.code: (429, ""),
} | {code.code: (500, "outcome unknown: ") for code in ErrorCode if code.outcome_unknown}
# Under these codes the plugin's own errors appear in metrics and in the audit log.
_CODES: Final = {
    403: ErrorCode.PERMISSION_DENIED,
    405: ErrorCode.UNSUPPORTED_COMMAND,
    413: ErrorCode.QUOTA_EXCEEDED,
    501: ErrorCode.UNSUPPORTED_COMMAND,
}


class Response(msgspec.Struct, frozen=True, gc=False):
    """A response. An `index` of 0 is not sent."""

    status: int
    body: bytes
    index: int = 0
    content_type: bytes = JSON
    # How many requests get this body.
    sharer_count: int = 1

    def encode(self, *, keeps_alive: bool) -> bytes:
        """Return head and body."""
        return self.head(keeps_alive=keeps_alive) + self.body

    def head(self, *, keeps_alive: bool) -> bytes:
        """Return what precedes the body."""
        return _HEAD % (
            self.status,
            _PHRASES[self.status],
            self.content_type,
            len(self.body),
            b"keep-alive" if keeps_alive else b"close",
            b"X-Consul-Index: %d\r\n" % self.index if self.index else b"",
        )


def json_response(content: object, status: int = 200) -> Response:
    """Return a response with `content` as JSON."""
    return Response(status, msgspec.json.encode(content))


class HttpError(Exception):
    """Ends a request. `refusal` is what the server records for it."""

    def __init__(self, status: int, text: str, refusal: ErrorReply | None = None) -> None:
        # The text may quote a value of the request, whose search for URLs would stall the server.
        # A word is dropped whole, since half a URL does not show that it has a password.
        if len(text) > _ERROR_CHARACTERS_MAX:
            text = text[:_ERROR_CHARACTERS_MAX].rpartition(" ")[0]
        text = without_credentials(text)
        super().__init__(text)
        self.response = Response(status, text.encode(errors="replace"), 0, TEXT)
        self.refusal = refusal or _CODES.get(status, ErrorCode.INVALID_ARGUMENTS).reply(text)

    @classmethod
    def of(cls, refusal: ErrorReply, token: bytes = b"") -> HttpError:
        """Return the error for a refusal of the server, which may be that of a token."""
        status, opening = _REFUSALS.get(refusal.code, (500, ""))
        if refusal.code == ErrorCode.AUTH_FAILED.code and token.split(b":")[-1].startswith(b"eyJ"):
            opening = "ACL not found: the JWT was refused, and the server's audit log says why; "
        return cls(status, f"{opening}{refusal.message} [{refusal.code}]", refusal)

    @property
    def is_over_quota(self) -> bool:
        """Whether a size or the memory limit is the cause."""
        return self.refusal.code == ErrorCode.QUOTA_EXCEEDED.code


def not_offered(what: str) -> HttpError:
    """Return the error for a feature of Consul that this port lacks."""
    served = "this port serves only the keys, sessions and transactions of Consul's API"
    return HttpError(501, f"Vaylix does not offer {what}; {served}")


def too_large(what: str, bytes_max: int) -> HttpError:
    """Return the error for a body or a value. OpenTofu splits its state after "too large"."""
    remedy = "send less, or raise --consul-max-value-bytes"
    return HttpError(413, f"{what} too large, max size: {bytes_max} bytes; {remedy}")
