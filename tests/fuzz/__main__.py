"""Fuzz the native modules with libFuzzer. `noxfile.py -s fuzz` builds them for it, and runs this.

Only the native code is instrumented, so only its coverage guides the search. The corpus of each
target stays in `--directory` for the next run, and an input that fails is written beside it.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
from pathlib import Path

import atheris

from fuzz.targets import TARGETS


def fuzz(name: str, directory: Path, seconds: int, replay: Path | None) -> None:
    """Run one target. libFuzzer ends the process."""
    target, corpus = TARGETS[name], directory / name
    corpus.mkdir(parents=True, exist_ok=True)
    for number, seed in enumerate(target.seeds()):
        if len(seed) <= target.seed_bytes_max:
            (corpus / f"seed-{number}").write_bytes(seed)
    options = [f"-max_total_time={seconds}", "-max_len=4096", "-timeout=30", "-print_funcs=0"]
    options += [f"-artifact_prefix={corpus}-", "-print_final_stats=1", "-rss_limit_mb=3072"]
    atheris.Setup([name, *options, str(replay or corpus)], target.run)
    atheris.Fuzz()


def main() -> None:
    """Share the time among the targets, each in a process of its own."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=3, help="for all targets together")
    parser.add_argument("--target", choices=TARGETS, help="only this one")
    parser.add_argument("--replay", type=Path, help="run one input of --target")
    parser.add_argument("--directory", type=Path, default=Path(".nox/corpus"))
    options = parser.parse_args()
    if options.target:
        fuzz(options.target, options.directory, max(1, round(options.minutes * 60)), options.replay)
    if options.replay:
        parser.error("--replay needs --target")
    shared = [f"--minutes={options.minutes / len(TARGETS)}", f"--directory={options.directory}"]
    command = [sys.executable, "-m", "fuzz", *shared]
    failed = [
        name
        for name in TARGETS
        if subprocess.run([*command, f"--target={name}"], check=False).returncode
    ]
    if failed:
        sys.exit(f"failed: {', '.join(failed)}; the inputs are in {options.directory}")


main()
