"""Draw packages.svg from the dependencies of the packages. It needs `dot` of Graphviz."""

from __future__ import annotations

import subprocess

from workspace import PACKAGES, ROOT, direct_dependencies

STYLE = """
    graph [pad=0.2, nodesep=0.35, ranksep=0.55]
    node [shape=box, style="rounded,filled", fillcolor="#e8eaf6", fontname=Helvetica, fontsize=12]
    edge [color="#555555", arrowsize=0.7]
    {rank=sink; "vaylix-protocol" "vaylix-audit" "vaylix-storage" "vaylix-replication"}
"""


def main() -> None:
    """Write the picture, with an arrow from each package to each package that it needs."""
    lines = [
        f'"{package}" -> "{needed}"'
        for package in PACKAGES
        for needed in sorted(direct_dependencies(ROOT / "packages" / package))
    ]
    graph = "\n".join(["digraph packages {", STYLE, *lines, "}"])
    command = ["dot", "-Tsvg", "-o", str(ROOT / "docs/internals/packages.svg")]
    subprocess.run(command, input=graph, text=True, check=True)


if __name__ == "__main__":
    main()
