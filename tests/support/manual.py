"""The pages for users, with their fenced blocks and their inline code."""

import re
import textwrap
from functools import cache
from pathlib import Path
from types import ModuleType
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[2]
_PATTERNS = (
    *("README.md", "SECURITY.md", "docs/guide/*.md", "docs/reference/*.md"),
    *("packages/*/README.md", "examples/**/README.md", "deploy/**/README.md"),
)
PAGES = sorted(str(path.relative_to(ROOT)) for each in _PATTERNS for path in ROOT.glob(each))
_FENCED = re.compile(r"(?ms)^ *(```+|~~~+) *(\w*)[^\n]*\n(.*?)^ *\1 *$")


class Block(NamedTuple):
    page: str
    line: int
    language: str
    text: str
    # The `text` block that comes next, if it is in the same section.
    output: str | None

    def __str__(self):
        return f"{self.page}:{self.line}"


@cache
def text_of(page):
    return (ROOT / page).read_text(encoding="utf-8")


def blocks_of(page, *languages):
    """Return the blocks of a page in these languages, or all of them."""
    text = text_of(page)
    found = list(_FENCED.finditer(text))
    blocks = []
    for fence, after in zip(found, [*found[1:], None], strict=False):
        is_output = after and after[2] == "text" and "\n#" not in text[fence.end() : after.start()]
        line = text.count("\n", 0, fence.start()) + 1
        output = textwrap.dedent(after[3]) if is_output else None
        blocks.append(Block(page, line, fence[2], textwrap.dedent(fence[3]), output))
    return [block for block in blocks if not languages or block.language in languages]


@cache
def spans_of(page):
    """Return the inline code of a page."""
    return re.findall(r"`([^`\n]+)`", _FENCED.sub("", text_of(page)))


def example(page, words):
    """Return the one Python block of a page that has these words."""
    found = [block for block in blocks_of(page, "python") if words in block.text]
    assert len(found) == 1, f"{len(found)} Python blocks of {page} have {words!r}"
    return found[0]


def plugin_example(name):
    """Return the example of the page on plugins that has this name, as a module."""
    module = ModuleType(name)
    exec(example("docs/reference/plugins.md", name).text, vars(module))
    return module
