"""The backup store for `--backup-url s3://BUCKET/PREFIX`."""

from __future__ import annotations

import os
import re

from vaylix_server import hookimpl
from vaylix_server.interfaces import BackupScheme, BackupStore

__all__ = ["vaylix_backup_stores"]

_URL = re.compile(
    r"(?i:s3)://(?P<bucket>[\w.-]+)(?P<prefix>(?:/(?!\.\.?(?:/|$))[\w.=-]+)*)/?", re.ASCII
)
_ENDPOINT = re.compile(r"(?P<scheme>https?)://[\w.:\[\]-]+(/[\w./-]*)?", re.ASCII)
_TRUE = ("1", "true", "on", "yes", "y")


def _check_endpoint() -> None:
    """Refuse an endpoint that the library would refuse without a reason, at the first request."""
    for name in ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"):
        if name not in os.environ:
            continue
        found = _ENDPOINT.fullmatch(os.environ[name])
        if found is None:
            raise ValueError(f"{name} must have the form https://HOST[:PORT]")
        if found["scheme"] == "http" and os.environ.get("AWS_ALLOW_HTTP", "").lower() not in _TRUE:
            raise ValueError(f"{name} has no TLS; use https://, or set AWS_ALLOW_HTTP=true")
        return


def _open(url: str) -> BackupStore:
    found = _URL.fullmatch(url)
    if found is None:
        raise ValueError(
            "expected s3://BUCKET/PREFIX, with names of letters, digits and -_.=; "
            "credentials and options belong in the AWS_* variables"
        )
    _check_endpoint()
    # Every server loads its plugins, and only one that uses S3 should load the library.
    from vaylix_s3._store import BucketStore  # noqa: PLC0415

    return BucketStore(found["bucket"], found["prefix"].lstrip("/"))


@hookimpl
def vaylix_backup_stores() -> list[BackupScheme]:
    """Register the store."""
    return [BackupScheme(name="s3", open=_open)]
