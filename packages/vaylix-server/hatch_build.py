"""Builds the native modules into a wheel, where there is a C compiler; they are optional."""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

MODULES = ("vaylix_server.plain_requests._native", "vaylix_server.audit._native")


class NativeModules(BuildHookInterface):
    """Does nothing for an editable installation, which runs what is in the checkout."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Add the modules to the files of the wheel."""
        if version == "editable":
            return
        work = Path(tempfile.mkdtemp())
        try:
            modules = [_build(name, Path(self.root), work) for name in MODULES]
        except Exception as error:  # noqa: BLE001 - whatever it is, the wheel works without.
            self.app.display_warning(f"without the native modules, which are optional: {error}")
            return
        for module in modules:
            build_data["force_include"][str(module)] = str(module.relative_to(work))
        build_data["pure_python"] = False
        build_data["infer_tag"] = True


def _build(name: str, root: Path, work: Path) -> Path:
    """Compile a module in `work`, and return the path of the result."""
    from Cython.Build import cythonize
    from setuptools import Distribution, Extension

    source = root / "src" / (name.replace(".", "/") + ".pyx")
    extension = Extension(name, [str(source)], extra_compile_args=["-O3"])
    (extension,) = cythonize([extension], build_dir=str(work), quiet=True)
    command = Distribution({"ext_modules": [extension]}).get_command_obj("build_ext")
    command.build_lib, command.build_temp = str(work), str(work / "objects")
    command.ensure_finalized()
    command.run()
    return Path(command.get_ext_fullpath(name))
