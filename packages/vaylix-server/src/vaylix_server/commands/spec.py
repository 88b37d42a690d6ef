"""Former home of these names; use `limits.quotas`, and the `spec` of a wire command."""

from vaylix_protocol.commands import COMMAND_TYPES
from vaylix_server.limits.quotas import Limits

__all__ = ["RULES", "Limits"]

RULES = {kind: kind.spec for kind in COMMAND_TYPES.values()}
