"""Finds names that a docstring or comment places in a module that does not have them.

The sources are parsed, not imported, since the docs build installs none of the packages.
"""

from __future__ import annotations

import ast
import re
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

QUALIFIED = re.compile(r"`(vaylix_\w+(?:\.[A-Za-z_]\w*)+)[`(]")
# As in "`Append` is a command of `vaylix_protocol.port_commands`".
CLAIM = re.compile(r"`(\w+)` (?:is an? [\w ]+ )?(?:of|in|from) `(vaylix_\w+(?:\.\w+)*)`")


def definitions(scope: ast.AST) -> Iterator[tuple[str, ast.AST]]:
    """Yield each name that a module or class binds, with the node that binds it."""
    for node in ast.iter_child_nodes(scope):
        if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            yield node.name, node
        elif isinstance(node, ast.ImportFrom):
            yield from ((alias.asname or alias.name, node) for alias in node.names)
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            yield node.id, node
        else:
            yield from definitions(node)


def exists(name: str, modules: dict[str, Path]) -> bool:
    """Return whether a name is a module, or a name in one. Members of classes are not checked."""
    module, member = name, ""
    while module and module not in modules:
        module, _, member = module.rpartition(".")
    if not module or not member:
        return bool(module)
    tree = ast.parse(modules[module].read_bytes())
    bound = dict(definitions(tree))
    for star in (node for each, node in definitions(tree) if each == "*"):
        if isinstance(star, ast.ImportFrom) and exists(f"{star.module}.{member}", modules):
            return True
    # A module with `__all__` does not offer the other names that it imports.
    if isinstance(bound.get(member), ast.ImportFrom) and "__all__" in bound:
        return any(
            isinstance(node, ast.Constant) and node.value == member for node in ast.walk(tree)
        )
    return member in bound


def wrong_names(root: Path) -> Iterator[str]:
    """Yield a problem for each name that the sources of a repository mention, but do not have."""
    modules = {
        ".".join(path.relative_to(source).with_suffix("").parts).removesuffix(".__init__"): path
        for source in root.glob("packages/*/src")
        for path in sorted(source.rglob("*.py*"))
        if path.suffix in (".py", ".pyi")
    }
    for path in sorted(modules.values()):
        text = re.sub(r"\n\s*(# )?", " ", path.read_text(encoding="utf-8"))
        claimed = [f"{module}.{name}" for name, module in CLAIM.findall(text)]
        for name in (*QUALIFIED.findall(text), *claimed):
            if not exists(name, modules):
                yield f"{path.relative_to(root)}: no {name}"
