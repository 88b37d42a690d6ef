"""Checks the URL and the endpoint of a bucket, before the S3 library is loaded."""

from __future__ import annotations

import os
import re
from typing import TYPE_CHECKING

from vaylix_s3._variables import with_variable_hint

if TYPE_CHECKING:
    from vaylix_server.interfaces import BackupStore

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
            raise ValueError(with_variable_hint(f"{name} must have the form https://HOST[:PORT]"))
        if found["scheme"] == "http" and os.environ.get("AWS_ALLOW_HTTP", "").lower() not in _TRUE:
            text = f"{name} has no TLS; use https://, or set AWS_ALLOW_HTTP=true"
            raise ValueError(with_variable_hint(text))
        return


def open_url(url: str) -> BackupStore:
    """Return the store at the URL; raise `ValueError` for a wrong URL or endpoint."""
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
