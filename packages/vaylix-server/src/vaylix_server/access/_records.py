"""Users and roles as they are stored."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from vaylix_server.access._permissions import Grant


ADMIN_ROLE = "admin"


@dataclass(frozen=True, slots=True)
class User:
    """A user as stored; `disabled` users never authenticate."""

    password_hash: str
    roles: frozenset[str]
    disabled: bool = False


@dataclass(frozen=True, slots=True)
class Role:
    """A named set of grants."""

    grants: frozenset[Grant]
