"""Certificates for tests on one machine: a CA, a server and a client."""

from __future__ import annotations

import datetime as dt
import os
from ipaddress import IPv4Address
from typing import TYPE_CHECKING, Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

if TYPE_CHECKING:
    from pathlib import Path


_DAYS: Final = 365


def write_certificates(directory: Path, *, with_client: bool) -> None:
    """Write `ca.crt`, `server.crt` and `server.key`, and the same for a client.

    The key of the CA is not kept, so nothing else can be signed. Raise `OSError`, also if one of
    the files exists: it may be the only copy of a key.
    """
    for file in ("ca.crt", "server.crt", "server.key", "client.crt", "client.key"):
        if os.path.lexists(directory / file):
            raise FileExistsError(f"{directory / file} exists; name another folder, or remove it")
    directory.mkdir(parents=True, exist_ok=True)
    authority_key = ec.generate_private_key(ec.SECP256R1())
    authority = _sign("Vaylix Bench CA", authority_key, authority_key, None)
    (directory / "ca.crt").write_bytes(authority.public_bytes(serialization.Encoding.PEM))
    localhost = x509.SubjectAlternativeName(
        [x509.DNSName("localhost"), x509.IPAddress(IPv4Address("127.0.0.1"))]
    )
    holders = [("server", "localhost", localhost, ExtendedKeyUsageOID.SERVER_AUTH)]
    if with_client:
        name = "vaylix-bench-client"
        names = x509.SubjectAlternativeName([x509.DNSName(name)])
        holders.append(("client", name, names, ExtendedKeyUsageOID.CLIENT_AUTH))
    for file, name, names, usage in holders:
        key = ec.generate_private_key(ec.SECP256R1())
        certificate = _sign(name, key, authority_key, authority, names, usage)
        (directory / f"{file}.crt").write_bytes(
            certificate.public_bytes(serialization.Encoding.PEM)
        )
        path = directory / f"{file}.key"
        path.touch(mode=0o600)
        path.write_bytes(
            key.private_bytes(
                serialization.Encoding.PEM,
                serialization.PrivateFormat.PKCS8,
                serialization.NoEncryption(),
            )
        )


def _sign(
    name: str,
    key: ec.EllipticCurvePrivateKey,
    issuer_key: ec.EllipticCurvePrivateKey,
    issuer: x509.Certificate | None,
    names: x509.SubjectAlternativeName | None = None,
    usage: x509.ObjectIdentifier | None = None,
) -> x509.Certificate:
    """Make a certificate; without an issuer, a self-signed CA certificate."""
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    now = dt.datetime.now(dt.UTC)
    is_authority = issuer is None
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(subject if issuer is None else issuer.subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - dt.timedelta(hours=1))
        .not_valid_after(now + dt.timedelta(days=_DAYS))
        .add_extension(x509.BasicConstraints(ca=is_authority, path_length=None), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer_key.public_key()),
            critical=False,
        )
        .add_extension(
            x509.KeyUsage(
                digital_signature=True,
                key_cert_sign=is_authority,
                crl_sign=is_authority,
                content_commitment=False,
                key_encipherment=False,
                data_encipherment=False,
                key_agreement=False,
                encipher_only=False,
                decipher_only=False,
            ),
            critical=True,
        )
    )
    if names is not None:
        builder = builder.add_extension(names, critical=False)
    if usage is not None:
        builder = builder.add_extension(x509.ExtendedKeyUsage([usage]), critical=False)
    return builder.sign(issuer_key, hashes.SHA256())
