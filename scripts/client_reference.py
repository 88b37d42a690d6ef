"""A Griffe extension that shows the methods of the clients as users call them.

The source declares each command once, as a static function that returns `Call[T]`; see
`vaylix_client._commands.command`. Griffe reads sources only, so it cannot see what that descriptor
returns.
"""

from __future__ import annotations

import copy
from typing import TYPE_CHECKING

from griffe import Alias, Class, ExprName, ExprSubscript, Extension, Function, Module

if TYPE_CHECKING:
    from collections.abc import Iterator

    from griffe import Object

USUAL = (
    *("get", "set", "delete", "exists", "mget", "mset", "incr", "expire", "ttl", "scan"),
    *("pipeline", "transaction", "check", "results", "read", "update", "lock", "watch"),
)
# The other members follow by the class that defines them. `None` stands for all other classes.
SECTIONS = ("DataCommands", "ReadCommands", None, "AdminCommands", "TransactionCommands", "Batch")


def classes_of(module: Module) -> Iterator[Class]:
    """Yield the classes that a module and its submodules define."""
    for member in module.members.values():
        if isinstance(member, Module):
            yield from classes_of(member)
        elif isinstance(member, Class):
            yield member


def position(member: Object) -> tuple[int, int]:
    """Return the key by which the members of a client are sorted."""
    if member.name in USUAL:
        return -1, USUAL.index(member.name)
    owner = member.parent.name if member.parent else None
    return SECTIONS.index(owner if owner in SECTIONS else None), 0


def bind(command: Function, bases: set[str], package: Module) -> None:
    """Give a command the signature that it has on a class with these bases."""
    assert isinstance(command.returns, ExprSubscript), command.path
    result = command.returns.slice
    command.labels = {"async"} if "AsyncExecutor" in bases else set()
    is_queued = "BatchExecutor" in bases
    command.returns = ExprSubscript(ExprName("Pending", package), result) if is_queued else result


class ClientMethods(Extension):
    """Gives each client, pool, pipeline and transaction its own copies of its members, in order."""

    def on_package(self, *, pkg: Module, **_: object) -> None:
        """Rewrite the classes of `vaylix_client` that execute commands."""
        if pkg.name != "vaylix_client":
            return
        # All members are read before any class changes, since the classes inherit from each other.
        found = [
            (cls, bases, [m.final_target if isinstance(m, Alias) else m for m in members])
            for cls in classes_of(pkg)
            if "DataCommands" in (bases := {base.name for base in cls.mro()})
            for members in [cls.all_members.values()]
        ]
        for cls, bases, members in found:
            cls.members.clear()
            for number, member in enumerate(sorted(members, key=position), 1):
                shown = copy.copy(member)
                # The reference sorts members by line number; behind a re-export, by insertion.
                shown.parent, shown.lineno = cls, number
                if isinstance(shown, Function) and any(
                    each.callable_path.endswith(".command") for each in shown.decorators
                ):
                    bind(shown, bases, pkg)
                cls.members[shown.name] = shown
