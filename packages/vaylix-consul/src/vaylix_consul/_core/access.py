"""Who has sent a request: its token, and whether it comes from a browser."""

from __future__ import annotations

import base64
import re
from typing import TYPE_CHECKING, Final

import vaylix_protocol as vtp
from vaylix_consul._core.responses import HttpError

if TYPE_CHECKING:
    from vaylix_consul._core.parser import Head

# Addresses, and names that the owner of a web page cannot register.
_PRIVATE_HOST: Final = re.compile(
    rb"(?:[0-9.]+|\[[^\]]+\]|[\w-]*|[\w.-]+\.(?:localhost|local|internal|svc)\.?)(?::\d+)?",
    re.IGNORECASE,
)


def token_of(head: Head) -> bytes:
    """Return the token of a request, which is empty if there is none."""
    if token := head.query.get("token", "").encode() or head.headers.get(b"x-consul-token"):
        return token
    scheme, _, rest = head.headers.get(b"authorization", b"").partition(b" ")
    if scheme.lower() != b"basic":
        return rest.strip() if scheme.lower() == b"bearer" else b""
    try:
        return base64.b64decode(rest.strip(), validate=True)
    except ValueError:
        raise HttpError(400, "the credentials in Authorization are not base64") from None


def login_of(token: bytes) -> vtp.Auth:
    """Return the login for USER:PASSWORD."""
    user, colon, password = token.decode(errors="replace").partition(":")
    # User names are logged, and a token without a colon is a secret as a whole.
    return vtp.Auth(user, password) if colon else vtp.Auth("<no-user>", user)


def refuse_browser(head: Head, *, needs_login: bool) -> None:
    """Raise if a web page may have caused the request.

    A page that points its own name at this server (DNS rebinding) sends no Origin with a GET, and
    some browsers let it choose the User-Agent. Then only a password or the Host keeps it out.
    """
    headers = head.headers
    agent = headers.get(b"user-agent", b"")
    is_browser = agent.startswith(b"Mozilla/") and b"PowerShell/" not in agent
    if is_browser or b"origin" in headers or b"sec-fetch-site" in headers:
        raise HttpError(403, "this port does not serve browsers; use curl or a Consul client")
    if not needs_login and not _PRIVATE_HOST.fullmatch(headers.get(b"host", b"")):
        raise HttpError(
            403,
            "with --disable-auth, public host names are refused to keep browsers out; use an IP "
            "address, a name without dots, or one that ends in .internal, .local or .svc",
        )
