"""Builds the native modules where there is a C compiler; they are optional."""

from __future__ import annotations

import shutil
import sysconfig
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

SUFFIXES = (".pyx", ".pxi", ".pxd", ".h")


class NativeModules(BuildHookInterface):
    """Puts them into a wheel or, for an editable installation, beside their sources."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Build the modules, or warn that the server will run without them."""
        sources = Path(self.root, "src")
        names = [_name(path, sources) for path in sorted(sources.rglob("*.pyx"))]
        self._work = work = Path(tempfile.mkdtemp())
        try:
            if version == "editable":
                _build_in_place(names, sources, work)
                return
            modules = [_build(name, sources, work) for name in names]
        except Exception as error:  # noqa: BLE001 - whatever it is, the server works without.
            self.app.display_warning(f"without the native modules, which are optional: {error}")
            return
        for module in modules:
            build_data["force_include"][str(module)] = str(module.relative_to(work))
        build_data["pure_python"] = False
        build_data["infer_tag"] = True

    def finalize(self, *_: object) -> None:
        """Remove the intermediate files."""
        shutil.rmtree(self._work)


def _name(source: Path, sources: Path) -> str:
    return ".".join(source.relative_to(sources).with_suffix("").parts)


def _build_in_place(names: list[str], sources: Path, work: Path) -> None:
    """Compile the modules that are older than their sources. No outdated one is left."""
    suffix = sysconfig.get_config_var("EXT_SUFFIX")
    targets = {name: sources / (name.replace(".", "/") + suffix) for name in names}
    for target in filter(Path.exists, targets.values()):
        inputs = [Path(__file__), *(p for p in target.parent.iterdir() if p.suffix in SUFFIXES)]
        if any(path.stat().st_mtime > target.stat().st_mtime for path in inputs):
            # Removed, not overwritten: a running server may have the old file mapped.
            target.unlink()
    for name, target in targets.items():
        if not target.exists():
            shutil.move(_build(name, sources, work), target)


def _build(name: str, sources: Path, work: Path) -> Path:
    """Compile a module in `work`, and return the path of the result."""
    from Cython.Build import cythonize
    from setuptools import Distribution, Extension

    source = sources / (name.replace(".", "/") + ".pyx")
    extension = Extension(name, [str(source)], extra_compile_args=["-O3"])
    extension.include_dirs.append(str(source.parent))
    (extension,) = cythonize(
        [extension], build_dir=str(work), include_path=[str(sources)], quiet=True
    )
    command = Distribution({"ext_modules": [extension]}).get_command_obj("build_ext")
    command.build_lib, command.build_temp = str(work), str(work / "objects")
    command.ensure_finalized()
    command.run()
    return Path(command.get_ext_fullpath(name))
