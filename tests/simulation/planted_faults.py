"""Plants the faults of planted_faults.toml, each by a change of the source of one function."""

import __future__

import ast
import inspect
import pkgutil
import tomllib
from dataclasses import dataclass
from pathlib import Path
from types import CodeType


@dataclass(frozen=True)
class PlantedFault:
    # As MODULE:NAME.
    function: str
    right: str
    wrong: str
    # The kept plan that catches it, and the rules of which that must report one.
    plan: str
    rules: list

    def plant(self):
        """Change the function in this process, also for modules that have imported it."""
        self._target().__code__ = self.faulty_code()

    def faulty_code(self):
        target = self._target()
        source = inspect.getsource(target)
        assert source.count(self.right) == 1, f"{self.function} needs `{self.right}` exactly once"
        source = source.replace(self.right, self.wrong)
        is_method = source.startswith(" ")
        tree = ast.parse("if True:\n" * is_method + source)
        ast.increment_lineno(tree, target.__code__.co_firstlineno - 1 - is_method)
        flags = __future__.annotations.compiler_flag
        module = compile(tree, target.__code__.co_filename, "exec", flags)
        codes = {each.co_name: each for each in module.co_consts if isinstance(each, CodeType)}
        return codes[target.__name__]

    def _target(self):
        found = pkgutil.resolve_name(self.function)
        return inspect.unwrap(found.fget if isinstance(found, property) else found)


_TABLES = tomllib.loads(Path(__file__).with_suffix(".toml").read_text(encoding="utf-8"))
FAULTS = {name: PlantedFault(**table) for name, table in _TABLES.items()}
