"""The modules of the core as plain Python, since a compiled function cannot be replaced.

Where the core is compiled, these are copies that are loaded from its sources. From the import of
this module on, `RaftNode` runs on them. A node that was created earlier cannot be used then.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ExtensionFileLoader, FileFinder, SourceFileLoader
from types import ModuleType
from unittest import mock

import vaylix_replication
from vaylix_replication import _node


def _load() -> dict[str, ModuleType]:
    package, (home,) = vars(vaylix_replication), vaylix_replication.__path__
    modules = {name: each for name, each in package.items() if isinstance(each, ModuleType)}
    compiled = {
        name: module
        for name, module in modules.items()
        if isinstance(module.__loader__, ExtensionFileLoader)
    }
    finder = FileFinder(home, (SourceFileLoader, [".py"]))
    with mock.patch.dict(sys.path_importer_cache, {home: finder}):
        try:
            for name, module in compiled.items():
                del sys.modules[module.__name__], package[name]
            return modules | {name: import_module(each.__name__) for name, each in compiled.items()}
        finally:
            sys.modules.update({module.__name__: module for module in compiled.values()})
            package.update(compiled)


# By their names in the package, such as "_leader".
MODULES = _load()
vars(_node).update({name: each for name, each in MODULES.items() if name in vars(_node)})
vars(_node).update(NodeState=MODULES["_state"].NodeState)
