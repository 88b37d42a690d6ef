"""Names the limit that a command has exceeded, for the console."""

from vaylix_client._quota_hints import UNNAMED_QUOTA, quota_hint

__all__ = ["UNNAMED_QUOTA", "quota_hint"]
