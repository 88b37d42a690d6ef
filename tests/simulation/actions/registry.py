"""The decorator that makes a function an action."""

from collections.abc import Callable
from dataclasses import dataclass

ACTIONS = {}


class SkipError(Exception):
    """The action makes no sense in the present state."""


def skip_unless(condition):
    if not condition:
        raise SkipError


@dataclass(frozen=True)
class Action:
    run: Callable
    # How often a seed draws it, relative to the others.
    weight: float = 2
    # The sections of the guide that it follows, as PAGE#ANCHOR.
    recipes: tuple = ()
    # With this, the operator first starts voters until they are a majority.
    needs_leader: bool = True
    # Without these, it is skipped.
    needs_cluster: bool = False
    needs_running_node: bool = False
    needs_writes: bool = False

    def check_preconditions(self, site, node):
        skip_unless(not (self.needs_cluster and site.is_standalone))
        skip_unless(node.process or not self.needs_running_node)
        skip_unless(not self.needs_writes or site.accepts_writes)


def action(*recipes, **options):
    """Register `async def NAME(site, node)`. The options are the fields of `Action`."""

    def register(function):
        assert function.__name__ not in ACTIONS
        ACTIONS[function.__name__] = Action(function, recipes=recipes, **options)
        return function

    return register
