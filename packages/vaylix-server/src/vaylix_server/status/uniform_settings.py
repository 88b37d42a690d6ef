"""The settings on which nodes should agree, in the form in which INFO reports them.

Equivalent values have one spelling, so that a console only has to compare texts.
"""

from __future__ import annotations

import hmac
from dataclasses import fields
from typing import TYPE_CHECKING

from vaylix_server.settings import Settings
from vaylix_server.settings.audit import parse_key_patterns
from vaylix_server.settings.kinds import Agreement
from vaylix_server.settings.limits import parse_caches, parse_quotas

if TYPE_CHECKING:
    from collections.abc import Iterable


def uniform_values(settings: Settings, cluster_secret: bytes) -> dict[str, object]:
    """Return the settings that are defined with `uniform` or `uniform_secret`, by name.

    A secret is `#DIGEST/KEY_ID`, or `hidden` outside a cluster. The digest is keyed with the random
    secret of the cluster, which no client can read. So a reader cannot test a guess against it.
    Only digests with the same KEY_ID are comparable.
    """
    values: dict[str, object] = {}
    normalized, key_id = _normalized(settings), _digest(cluster_secret, "")
    for field in fields(Settings):
        value = normalized.get(field.name, getattr(settings, field.name))
        agreement = field.metadata.get("agreement")
        if agreement is Agreement.UNIFORM_SECRET and value is not None:
            digest = _digest(cluster_secret, f"{field.name}={value}")
            values[field.name] = f"#{digest}/{key_id}" if cluster_secret else "hidden"
        elif agreement in {Agreement.UNIFORM, Agreement.UNIFORM_SECRET}:
            values[field.name] = value
    return values


def _digest(key: bytes, text: str) -> str:
    message = f"vaylix setting fingerprint {text}".encode(errors="surrogatepass")
    return hmac.digest(key, message, "sha256").hex()[:8]


def _normalized(settings: Settings) -> dict[str, object]:
    """Return the settings that have several spellings, or default to another setting."""
    caches, mode = parse_caches(settings.memory_quotas), settings.write_ack_mode
    return {
        "memory_quotas": _listed(
            f"{prefix.decode()}*={size}{':evict' * (prefix in caches)}"
            for prefix, size in parse_quotas(settings.memory_quotas)
        ),
        # The addresses belong to the node.
        "listen": _listed(endpoint.name.lower() for endpoint in settings.endpoints),
        "audit_keys": _listed(parse_key_patterns(settings.audit_keys)) or "",
        "disable_plugins": _listed(settings.disabled_plugins),
        "ssl": bool(settings.ssl),
        "write_ack_mode": "majority" if mode == "replica" else mode,
        "replication_user": settings.peer_credentials[0],
        "replication_password": settings.peer_credentials[1],
    }


def _listed(parts: Iterable[str]) -> str | None:
    return ",".join(sorted(set(parts))) or None
