"""The backup store for `--backup-url s3://BUCKET/PREFIX`."""

from __future__ import annotations

from vaylix_s3._url import open_url
from vaylix_server import hookimpl
from vaylix_server.interfaces import BackupScheme

__all__ = ["vaylix_backup_stores"]


@hookimpl
def vaylix_backup_stores() -> list[BackupScheme]:
    """Register the backup store for `s3://` URLs."""
    return [BackupScheme(name="s3", open=open_url)]
