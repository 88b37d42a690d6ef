"""The plugins that docs/reference/plugins.md shows."""

import re
from pathlib import Path
from types import ModuleType

PAGE = (Path(__file__).resolve().parents[2] / "docs/reference/plugins.md").read_text(
    encoding="utf-8"
)


def example_with(name: str) -> ModuleType:
    """Return the example that holds this name, as a module."""
    (source,) = [
        each for each in re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL) if name in each
    ]
    module = ModuleType(name)
    exec(source, vars(module))
    return module
