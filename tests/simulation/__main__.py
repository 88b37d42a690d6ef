"""Simulate whole servers. A failure is shrunk, and printed with the command that replays it."""

# ruff: noqa: T201

import argparse
import itertools
import secrets
import sys
import time
from concurrent.futures import FIRST_COMPLETED, wait
from contextlib import suppress

from simulation.plans import Plan, draw_plan
from simulation.planted_faults import FAULTS
from simulation.runner import Runner, kept_plans


def main():
    chosen = _arguments()
    if chosen.planted_faults:
        return _catch_planted_faults(chosen.jobs)
    if chosen.seed is not None:
        seeds = [chosen.seed]
    elif chosen.seeds is not None:
        seeds = chosen.seeds
    else:
        deadline = time.monotonic() + chosen.minutes * 60
        fresh = itertools.count(secrets.randbits(40))
        seeds = itertools.takewhile(lambda _: time.monotonic() < deadline, fresh)
    outcomes = []
    with (
        Runner(1 if chosen.seed is not None else chosen.jobs) as runner,
        suppress(KeyboardInterrupt),
    ):
        for outcome in _play_all(runner, seeds, chosen):
            outcomes.append(outcome)
            print(outcome, flush=True)
            if outcome.rule and not chosen.keep_going:
                break
        if outcomes and outcomes[-1].rule and not (chosen.keep_going or chosen.verbose):
            print("shrinking ...", flush=True)
            print(runner.shrink(outcomes[-1]))
    failed = [each.seed for each in outcomes if each.rule]
    average = sum(each.cpu_seconds for each in outcomes) / max(1, len(outcomes))
    print(
        f"{len(outcomes)} scenarios, {average:.1f} s of CPU time each; failed: {failed or 'none'}"
    )
    return 1 if failed else 0


def _catch_planted_faults(jobs):
    def play(name):
        seed, plan = kept_plans()[FAULTS[name].plan]
        return runner.play(seed, [f"planted={name}", *plan])

    missed = []
    with Runner(jobs) as runner:
        for name, outcome in zip(FAULTS, runner.threads.map(play, FAULTS), strict=True):
            if outcome.rule in FAULTS[name].rules:
                print(f"{name} is caught by: {outcome.rule}", flush=True)
            else:
                missed.append(name)
                print(f"{name} is MISSED; the broken rule is: {outcome.rule or 'none'}")
                print(f"  replay: {outcome.replay_command}", flush=True)
    print(f"{len(FAULTS)} planted faults; missed: {missed or 'none'}")
    return 1 if missed else 0


def _play_all(runner, seeds, chosen):
    """Yield the outcomes as they come. The next seed is taken only when a worker is idle."""
    seeds, running = iter(seeds), set()
    while True:
        for seed in itertools.islice(seeds, runner.jobs - len(running)):
            plan = draw_plan(seed) if chosen.plan is None else chosen.plan
            running.add(runner.threads.submit(runner.play, seed, plan, is_verbose=chosen.verbose))
        if not running:
            return
        done, running = wait(running, return_when=FIRST_COMPLETED)
        yield from (each.result() for each in done)


def _arguments():
    parser = argparse.ArgumentParser("simulate_servers", description=__doc__)
    which = parser.add_mutually_exclusive_group(required=True)
    which.add_argument("--seed", type=int, help="play one seed")
    which.add_argument("--seeds", type=_range, metavar="A..B", help="a range, the end excluded")
    which.add_argument("--minutes", type=_positive(float), help="play new seeds for this long")
    which.add_argument("--planted-faults", action="store_true", help="check that each is caught")
    parser.add_argument("--plan", type=_plan, help="play these words, not the plan of the seed")
    parser.add_argument("--verbose", action="store_true", help="print all logs; do not shrink")
    parser.add_argument("--keep-going", action="store_true", help="play all seeds; do not shrink")
    parser.add_argument("--jobs", type=_positive(int), help="by default, one for each core")
    return parser.parse_args()


def _positive(kind):
    def positive_number(text):
        if not kind(text) > 0:
            raise ValueError(text)
        return kind(text)

    return positive_number


def _range(text):
    first, _, end = text.partition("..")
    if not (first.isdigit() and end.isdigit() and int(first) < int(end)):
        raise argparse.ArgumentTypeError(f"`{text}` is no range of seeds, such as 0..100")
    return range(int(first), int(end))


def _plan(text):
    try:
        Plan(text.split())
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    return text.split()


if __name__ == "__main__":
    sys.exit(main())
