"""The keys on which a permission is held, for whole columns of keys.

Users with patterns are what applications log in as, so this is asked for each key of their
commands. It stays compilable by mypyc.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable


class KeyCover:
    """The patterns of a permission, in the three forms that can be checked quickest.

    A pattern knows one `*` only, the first: what stands behind it is how the key must end.
    """

    def __init__(self, patterns: Iterable[str]) -> None:
        exact: list[bytes] = []
        prefixes: list[bytes] = []
        self._ends: list[tuple[bytes, bytes]] = []
        for pattern in patterns:
            prefix, star, suffix = pattern.encode().partition(b"*")
            if suffix:
                self._ends.append((prefix, suffix))
            else:
                (prefixes if star else exact).append(prefix)
        self._exact = frozenset(exact)
        # Bytes can be compared with all of them in one call.
        self.prefixes = tuple(prefixes)
        self.has_only_prefixes = not (exact or self._ends)
        # Tested first: rights on all keys need no matching of patterns.
        self.is_everything = b"" in prefixes

    def has_all(self, keys: Iterable[bytes]) -> bool:
        """Return whether each key matches one of the patterns."""
        prefixes = self.prefixes
        # A loop, since a compiled one is much quicker than a generator.
        for key in keys:
            if not key.startswith(prefixes) and not self.has_without_prefix(key):
                return False
        return True

    def has_prefix(self, prefix: bytes) -> bool:
        """Return whether every key that begins with this literal prefix matches a pattern."""
        return prefix.startswith(self.prefixes)

    def has_without_prefix(self, key: bytes) -> bool:
        """Return whether a key matches one of the patterns that are not in `prefixes`."""
        if key in self._exact:
            return True
        for prefix, suffix in self._ends:
            # They must not overlap: `ab*ba` does not match `aba`.
            if (
                len(key) >= len(prefix) + len(suffix)
                and key.startswith(prefix)
                and key.endswith(suffix)
            ):
                return True
        return False


EVERY_KEY: Final = KeyCover(("*",))
