"""Build the documentation site; fail on a broken link, a wrong name, or a file from another host.

The pages are written to be read in the repository, so they are copied with their paths and adapted
on the way. A file or folder that a page links to gets a page, too: the site needs no repository.
"""

from __future__ import annotations

import ast
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from html.parser import HTMLParser
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import unquote, urlsplit

from qualified_names import wrong_names

if TYPE_CHECKING:
    from collections.abc import Iterator

ROOT = Path(__file__).resolve().parents[1]
ASSETS = (".css", ".png", ".svg")
GRIFFE_EXTENSIONS = ("client_reference.py", "field_comments.py")
# Code comes first, so that what looks like a link in it is left as it is.
CODE_OR_LINK = re.compile(r"(?ms)^ *```.*?^ *```|`[^`\n]*`|\]\(([^)#\s:]+)(#[^)\s]*)?\)")
NUMBERED_ITEM = re.compile(r"(?m)^\d\. .*\n(?:\n*   .*\n)+")
UNSEARCHED = "---\nsearch:\n  exclude: true\n---\n\n"


class Pages:
    """Copies pages of `root` to `target`, with all that they link to."""

    def __init__(self, root: Path, target: Path) -> None:
        self._root = root
        self._target = target
        self._added: set[Path] = set()
        self.problems: list[str] = []

    def add(self, source: Path) -> Path:
        """Copy a page, image, file or folder; return what stands for it, as a path below `root`."""
        if (source / "README.md").is_file():
            source /= "README.md"
        is_kept = source.suffix in (".md", *ASSETS)
        # Zensical leaves out names that begin with a dot.
        name = str(source.relative_to(self._root)).removeprefix(".")
        page = self._root / (name if is_kept else f"{name}.md")
        if page not in self._added:
            self._added.add(page)
            copy = self._target / page.relative_to(self._root)
            copy.parent.mkdir(parents=True, exist_ok=True)
            if source.suffix in ASSETS:
                shutil.copyfile(source, copy)
            else:
                text = self._adapted(source) if is_kept else self._listing(source)
                copy.write_text(text, encoding="utf-8")
        return page

    def _adapted(self, source: Path) -> str:
        def relink(match: re.Match[str]) -> str:
            if match[1] is None:
                # In a table GitHub needs `|` escaped also in code; Python-Markdown would show that.
                line_start = match.string.rfind("\n", 0, match.start()) + 1
                is_in_table = match.string.startswith("|", line_start)
                return match[0].replace("\\|", "|") if is_in_table else match[0]
            linked = (source.parent / match[1]).resolve()
            if not linked.exists() or not linked.is_relative_to(self._root):
                self.problems.append(f"{source.relative_to(self._root)}: no file {match[1]}")
                return match[0]
            return f"]({os.path.relpath(self.add(linked), source.parent)}{match[2] or ''})"

        text = CODE_OR_LINK.sub(relink, source.read_text(encoding="utf-8"))
        # Python-Markdown needs four spaces in a list item, where CommonMark has three.
        return NUMBERED_ITEM.sub(lambda item: item[0].replace("\n   ", "\n    "), text)

    def _listing(self, source: Path) -> str:
        head = f"{UNSEARCHED}# `{source.relative_to(self._root)}`\n\n"
        if source.is_file():
            text = source.read_text(encoding="utf-8")
            return f"{head}``````{source.suffix[1:] or 'text'}\n{text}``````\n"
        names = sorted(path.name for path in source.iterdir())
        shown = [name for name in names if not name.endswith(("__pycache__", ".so"))]
        return f"{head}This folder of the repository has:\n\n" + "".join(
            f"- `{n}`\n" for n in shown
        )


def public_modules() -> dict[str, list[str]]:
    """Return the public modules, each with the names that its package does not take from it."""
    listed = tomllib.loads((ROOT / "docs/api.toml").read_text(encoding="utf-8"))
    taken = {
        (node.module, alias.name)
        for path in ROOT.glob("packages/*/src/*/__init__.py")
        for node in ast.walk(ast.parse(path.read_bytes()))
        if isinstance(node, ast.ImportFrom) and f"{node.module}".startswith(f"{path.parent.name}.")
        for alias in node.names
    }
    modules = {
        module: [name for name in names.split() if (module, name) not in taken]
        for module, names in listed["modules"].items()
    }
    return {module: names for module, names in modules.items() if names}


def write_reference(target: Path) -> list[object]:
    """Write a page for each public module, and return their navigation."""
    (target / "reference").mkdir()
    navigation: dict[str, list[object]] = {}
    for module, names in public_modules().items():
        package = module.partition(".")[0]
        # Each exception would repeat the members of its base class.
        options = {"members": names, "inherited_members": not module.endswith(".errors")}
        text = f"---\ntitle: {module}\n---\n\n::: {module}\n    options: {json.dumps(options)}\n"
        if module != package:
            text += f"\nNames that the package itself exports are in [{package}]({package}.md).\n"
        (target / "reference" / f"{module}.md").write_text(text, encoding="utf-8")
        navigation.setdefault(package, []).append({module: f"reference/{module}.md"})
    return [{package.replace("_", "-"): pages} for package, pages in navigation.items()]


class Html(HTMLParser):
    """The anchors of a built page, its links, and the files that a browser loads for it."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.anchors: set[str] = set()
        self.links: set[str] = set()
        self.loaded: set[str] = set()
        self.feed(path.read_text(encoding="utf-8"))

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        """Note what the attributes of an element name."""
        for name, value in attrs:
            if value and name == "id":
                self.anchors.add(value)
            elif value and name in ("href", "src"):
                (self.links if tag == "a" else self.loaded).add(value)


def problems_of(site: Path) -> Iterator[str]:
    """Yield each link of a built site that leads nowhere, and each file from another host."""
    # The page for errors is served at any path, so its links are absolute.
    pages = {path: Html(path) for path in site.rglob("*.html") if path.name != "404.html"}
    for path, page in sorted(pages.items()):
        for link in sorted(page.links | page.loaded):
            url = urlsplit(link)
            target = Path(os.path.normpath(path.parent / unquote(url.path))) if url.path else path
            if url.scheme or url.netloc:
                problem = "loads" if url.netloc and link in page.loaded else ""
            elif target in pages:
                is_there = not url.fragment or unquote(url.fragment) in pages[target].anchors
                problem = "" if is_there else "no anchor"
            else:
                problem = "" if target.exists() else "no file"
            if problem:
                yield f"{path.relative_to(site)}: {problem} {link}"


def build(work: Path, site: Path) -> list[str]:
    """Build the site in `work` and return its problems; if it has none, move it to `site`."""
    config = tomllib.loads((ROOT / "docs" / "site.toml").read_text(encoding="utf-8"))
    pages = Pages(ROOT, work / "docs")
    for path in sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/*/*.md")]):
        pages.add(path)
        if f'"{path.relative_to(ROOT)}"' not in json.dumps(config["nav"]):
            pages.problems.append(f"{path.relative_to(ROOT)}: not in the nav of docs/site.toml")
    pages.add(ROOT / "docs" / "site.css")
    packages = []
    for path in sorted(ROOT.glob("packages/*/README.md")):
        readme, changes = (
            str(pages.add(page).relative_to(ROOT))
            for page in (path, path.with_name("CHANGELOG.md"))
        )
        packages.append({path.parent.name: [readme, {"Changelog": changes}]})
    if problems := [*pages.problems, *wrong_names(ROOT)]:
        return problems

    config["nav"] += [{"Packages": packages}, {"API reference": write_reference(work / "docs")}]
    python = config["plugins"]["mkdocstrings"]["handlers"]["python"]
    python["paths"] = [str(path) for path in sorted(ROOT.glob("packages/*/src"))]
    python["options"]["extensions"] = [str(ROOT / "scripts" / name) for name in GRIFFE_EXTENSIONS]
    # JSON is YAML, too.
    (work / "mkdocs.yml").write_text(json.dumps(config), encoding="utf-8")
    command = [sys.executable, "-m", "zensical", "build", "--strict"]
    if subprocess.run(command, cwd=work, check=False).returncode:
        return ["Zensical has failed; its messages are above"]
    if problems := list(problems_of(work / "site")):
        return problems
    page = (work / "site/reference/vaylix_client.html").read_text(encoding="utf-8")
    if "staticmethod" in page or re.findall(r'id="vaylix_client.Client.(\w+)"', page)[0] != "get":
        return ["scripts/client_reference.py has not rewritten the methods of the client"]
    page = (work / "site/reference/vaylix_replication.html").read_text(encoding="utf-8")
    field = page.partition('id="vaylix_replication.Ready.messages_after_write"')[2]
    if "durable" not in field.partition('id="vaylix_replication.')[0]:
        return ["scripts/field_comments.py has not described Ready.messages_after_write"]
    shutil.rmtree(site, ignore_errors=True)
    shutil.move(work / "site", site)
    return []


def main() -> None:
    """Build `site/`, or exit with the problems."""
    with tempfile.TemporaryDirectory() as work:
        if problems := build(Path(work).resolve(), ROOT / "site"):
            sys.exit("\n".join(problems))
    print("To read the site:  python3 -m http.server --bind 127.0.0.1 --directory site")


if __name__ == "__main__":
    main()
