"""Loads the shared build hook. Git for Windows would check out a symbolic link as text."""

from pathlib import Path

from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from hatchling.plugin.utils import load_plugin_from_script

HOOK = Path(__file__).resolve().parent.with_name("vaylix-server") / "hatch_build.py"
CompiledModules = load_plugin_from_script(str(HOOK), HOOK.name, BuildHookInterface, "build_hook")
