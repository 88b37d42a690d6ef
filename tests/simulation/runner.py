"""Plays scenarios in worker processes, and shrinks those that fail."""

import json
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
import tomllib
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from queue import SimpleQueue

from machine import workers

HERE = Path(__file__).resolve().parent


@dataclass(frozen=True)
class Outcome:
    seed: int
    plan: list
    # The promise that was broken, or None.
    rule: str | None
    details: str
    cpu_seconds: float
    fingerprint: str = ""
    # The actions, commands and tools that have run.
    used: tuple = ()
    # Values of `reached.State`.
    reached: tuple = ()

    @property
    def replay_command(self):
        arguments = ["--seed", str(self.seed), "--plan", " ".join(self.plan), "--verbose"]
        return f"python3 noxfile.py -s simulate_servers -- {shlex.join(arguments)}"

    def __str__(self):
        if self.rule is None:
            return f"seed {self.seed} passed in {self.cpu_seconds:.1f} s ({self.fingerprint})"
        return (
            f"seed {self.seed} FAILED. It does not hold that {self.rule}: {self.details}\n"
            f"  plan:   {' '.join(self.plan)}\n"
            f"  replay: {self.replay_command}"
        )


class Runner(ExitStack):
    """A context manager. Any thread may play; each scenario takes one of the `jobs` workers."""

    def __init__(self, jobs=None):
        super().__init__()
        self.jobs = jobs or workers()
        self._idle = SimpleQueue()
        # The order of a set of strings depends on the hash seed.
        variables = {name: text for name, text in os.environ.items() if not _is_setting(name)}
        variables |= {"PYTHONHASHSEED": "0", "PYTHONPATH": str(HERE.parent)}
        for _ in range(self.jobs):
            command = [sys.executable, "-m", "simulation.worker"]
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
            # In a group of its own, so that Ctrl-C lets it finish its scenario.
            worker = subprocess.Popen(command, env=variables, process_group=0, **pipes)
            self._idle.put(self.enter_context(worker))
        self.threads = ThreadPoolExecutor(self.jobs)
        self.callback(self.threads.shutdown, cancel_futures=True)

    def play(self, seed, plan, *, is_verbose=False):
        """With `is_verbose`, print all logs to standard error, and keep the files."""
        directory = tempfile.mkdtemp(prefix="vaylix-simulation-")
        request = {"seed": seed, "plan": plan, "directory": directory, "is_verbose": is_verbose}
        worker = self._idle.get()
        try:
            worker.stdin.write(json.dumps(request) + "\n")
            worker.stdin.flush()
            answer = worker.stdout.readline()
        finally:
            self._idle.put(worker)
            if not is_verbose:
                shutil.rmtree(directory)
        if not answer:
            raise RuntimeError("a worker of the simulation has ended; its reason is above")
        if is_verbose:
            print(f"the files are in {directory}", file=sys.stderr)  # noqa: T201
        return Outcome(seed, plan, **json.loads(answer))

    def shrink(self, failure):
        """Return a failure of the same rule. Each word of its plan was tried without."""
        size = len(failure.plan) // 2
        while size:
            for end in range(len(failure.plan), 0, -size):
                shorter = failure.plan[: max(0, end - size)] + failure.plan[end:]
                if (outcome := self.play(failure.seed, shorter)).rule == failure.rule:
                    failure = outcome
            size = min(size, max(2, len(failure.plan))) // 2
        return failure


def kept_plans():
    """Return the seed and the words of each kept plan, by its name."""
    with (HERE / "kept_plans.toml").open("rb") as file:
        plans = tomllib.load(file)
    return {name: (each["seed"], each["plan"].split()) for name, each in plans.items()}


def _is_setting(variable):
    return variable.startswith("VAYLIX_") and variable != "VAYLIX_PURE"
