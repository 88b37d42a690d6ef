"""A Griffe extension that shows the comment above a field or constant as its description.

The source states the rules of fields in comments, which Griffe would drop. A comment that is no
description, such as a heading for several fields, needs an empty line below it.
"""

from __future__ import annotations

from itertools import takewhile
from typing import TYPE_CHECKING

from griffe import Docstring, Extension

if TYPE_CHECKING:
    from griffe import Attribute


class FieldComments(Extension):
    """Turns the comment lines directly above an attribute into its docstring."""

    def on_attribute_instance(self, *, attr: Attribute, **_: object) -> None:
        """Use the comment, unless the attribute has a docstring."""
        if attr.docstring is not None or not attr.lineno:
            return
        lines_above = map(str.strip, reversed(attr.module.lines[: attr.lineno - 1]))
        comment = [line[2:] for line in takewhile(lambda line: line.startswith("#"), lines_above)]
        if comment:
            attr.docstring = Docstring("\n".join(reversed(comment)), parent=attr)
