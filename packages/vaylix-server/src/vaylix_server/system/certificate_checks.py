"""What others will make of a certificate: whether a handshake succeeds, and until when."""

from __future__ import annotations

import ssl
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from datetime import datetime
    from pathlib import Path

    from cryptography import x509


# TLS 1.2 takes three, and so does TLS 1.3 with a repeated hello.
_HANDSHAKE_ROUNDS: Final = 4


class Expiry(NamedTuple):
    """When a certificate expires, and what messages call it."""

    at: datetime
    what: str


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
                side.do_handshake()
    except ssl.SSLCertVerificationError as error:
        return error.verify_message.rstrip(".")
    except (ssl.SSLError, ValueError) as error:
        return str(error)
    return None


def earliest_expiry(
    chain: Sequence[x509.Certificate],
    authorities: Mapping[Path, Sequence[x509.Certificate]],
    now: datetime,
) -> Expiry:
    """Return the first expiry in the server's chain and in the files of authorities.

    Bundles often keep expired authorities. Such a one counts only if the chain names it, or if its
    file has no valid one.
    """
    found = [Expiry(chain[0].not_valid_after_utc, "the certificate")]
    found += [_expiry_of(link, "the chain") for link in _without_renewed(chain[1:])]
    issuers = {link.issuer for link in chain}
    for path, bundle in authorities.items():
        valid = {each.subject for each in bundle if each.not_valid_after_utc > now}
        found += [
            _expiry_of(each, str(path))
            for each in _without_renewed(bundle)
            if each.not_valid_after_utc > now or not valid or each.subject in issuers - valid
        ]
    return min(found, key=lambda expiry: expiry.at)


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
