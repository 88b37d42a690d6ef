"""The decorator by which mypyc takes options, without a dependency on its package."""

from typing import TYPE_CHECKING

__all__ = ["mypyc_attr"]

if TYPE_CHECKING:
    from mypy_extensions import mypyc_attr
else:

    def mypyc_attr(*, serializable: bool) -> object:
        """Change nothing. Without this option, a compiled class cannot be copied or pickled."""
        del serializable
        return lambda cls: cls
