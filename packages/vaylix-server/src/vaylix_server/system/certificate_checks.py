"""What others will make of a certificate: whether a handshake succeeds, and until when."""

from __future__ import annotations

import ssl
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from datetime import datetime
    from pathlib import Path

    from cryptography import x509


# TLS 1.2 takes three, and so does TLS 1.3 with a repeated hello.
_HANDSHAKE_ROUNDS: Final = 4


class Expiry(NamedTuple):
    """When a certificate expires, and what messages call it."""

    at: datetime
    what: str


class PeerContact(NamedTuple):
    """What the connections to other nodes show."""

    has_peers: bool
    # In which of the roles `server` and `client` another node has accepted this one.
    accepted_roles: frozenset[str]
    # Whether dialing a node fails in TLS, which shows that the node is up.
    has_tls_failure: bool = False


def handshake_error(client: ssl.SSLContext, server: ssl.SSLContext, host: str | None) -> str | None:
    """Run a handshake in memory; return why one side refuses it, or None."""
    to_client, to_server = ssl.MemoryBIO(), ssl.MemoryBIO()
    try:
        sides = (
            client.wrap_bio(to_client, to_server, server_hostname=host),
            server.wrap_bio(to_server, to_client, server_side=True),
        )
        for side in sides * _HANDSHAKE_ROUNDS:
            with suppress(ssl.SSLWantReadError):
                # Not the method of a subclass, which would count this as a real connection.
                ssl.SSLObject.do_handshake(side)
    except ssl.SSLCertVerificationError as error:
        return error.verify_message.rstrip(".")
    except (ssl.SSLError, ValueError) as error:
        return str(error)
    return None


class Expiries:
    """The expiries in the server's chain and in the files of authorities.

    Bundles hold authorities that are not in use. So one counts only if the server's chain leads to
    it, if it is the last of its file to expire, or while connections rely on it.

    Raises ValueError for a malformed name.
    """

    def __init__(
        self,
        chain: Sequence[x509.Certificate],
        authorities: Mapping[Path, Sequence[x509.Certificate]],
    ) -> None:
        certain = [Expiry(chain[0].not_valid_after_utc, "the certificate")]
        certain += [_expiry_of(link, "the chain") for link in _without_renewed(chain[1:])]
        self._others: list[tuple[bytes, x509.Certificate, Expiry]] = []
        # The DER encodings of those that have issued the chain.
        self.issuers: set[bytes] = set()
        for path, bundle in authorities.items():
            current = _without_renewed(bundle)
            last = max(current, key=lambda each: each.not_valid_after_utc)
            issuers = _above(chain, current)
            self.issuers |= {each.public_bytes(Encoding.DER) for each in issuers}
            certain += [_expiry_of(each, str(path)) for each in (last, *issuers)]
            self._others += [
                (each.public_bytes(Encoding.DER), each, _expiry_of(each, str(path)))
                for each in current
            ]
        self._certain = min(certain, key=lambda expiry: expiry.at)

    def earliest(self, is_used: Callable[[bytes, x509.Certificate], bool]) -> Expiry:
        """Return the first expiry that counts; `is_used` also gets the DER encoding."""
        used = [expiry for encoded, each, expiry in self._others if is_used(encoded, each)]
        return min((self._certain, *used), key=lambda expiry: expiry.at)


def _above(
    chain: Sequence[x509.Certificate], bundle: Sequence[x509.Certificate]
) -> list[x509.Certificate]:
    """Return the authorities of a bundle that have issued the chain, directly or not."""
    found: list[x509.Certificate] = []
    # OpenSSL leaves the chain at the first link with a trusted issuer, before any cross-signed one.
    waiting = [link for link in chain if any(_has_issued(each, link) for each in bundle)][:1]
    while waiting:
        link = waiting.pop()
        issuers = [each for each in bundle if each not in found and _has_issued(each, link)]
        found += issuers
        waiting += issuers
    return found


def _has_issued(authority: x509.Certificate, link: x509.Certificate) -> bool:
    """Compare the signature, too: two authorities may have one name."""
    if link.issuer != authority.subject:
        return False
    try:
        link.verify_directly_issued_by(authority)
    except InvalidSignature:
        return False
    except (ValueError, TypeError, UnsupportedAlgorithm):
        # OpenSSL knows more algorithms, so the name decides.
        return True
    return True


def _without_renewed(certificates: Sequence[x509.Certificate]) -> list[x509.Certificate]:
    """Return the one that lasts longest for each name and key."""
    by_expiry = sorted(certificates, key=lambda each: each.not_valid_after_utc)
    return list({(each.subject, _key_of(each)): each for each in by_expiry}.values())


def _key_of(certificate: x509.Certificate) -> bytes:
    try:
        return certificate.public_key().public_bytes(
            Encoding.DER, PublicFormat.SubjectPublicKeyInfo
        )
    except (ValueError, UnsupportedAlgorithm):
        # OpenSSL knows more kinds of keys.
        return certificate.signature


def _expiry_of(authority: x509.Certificate, where: str) -> Expiry:
    name = authority.subject.rfc4514_string()
    return Expiry(authority.not_valid_after_utc, f"the CA certificate {name!r} in {where}")
