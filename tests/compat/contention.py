"""Old and new clients that contend for one lock and watch one key, each in its own process."""

import itertools
import json
import subprocess
import sys
from contextlib import ExitStack, contextmanager

from compat import contender
from compat.contender import COUNTER, LOCK, TTL_SECONDS
from compat.test_rolling_upgrade import WAIT_SECONDS_MAX, wait_until, wrapper_of
from vaylix_client.blocking import connect

ACQUISITIONS_PER_STEP = 3
CLIENTS = [(code, kind) for code in ("old", "new") for kind in ("blocking", "asyncio")]


class Contender:
    """A process of contender.py, and what it has reported."""

    def __init__(self, output, style, url, wrapper):
        self.name, self._output = output.stem, output
        command = [*wrapper, sys.executable, contender.__file__, style, url]
        with output.open("wb") as file:
            self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=file)

    def events(self, kind):
        assert not self.process.poll(), f"{self.name} has failed"
        *lines, _incomplete = self._output.read_text().split("\n")
        return [values for found, *values in map(json.loads, lines) if found == kind]

    def seen(self):
        return [count for (count,) in self.events("seen")]


class Contention:
    def __init__(self, client, contenders):
        self._client, self._contenders = client, contenders

    def wait_for_more_writes(self):
        """Wait for further acquisitions of each client, then check all of them and all states."""
        goals = {
            each: len(each.events("acquired")) + ACQUISITIONS_PER_STEP for each in self._contenders
        }
        self._wait_for_each(lambda each: len(each.events("acquired")) >= goals[each])
        self.check()

    def check(self):
        # The lock stops the counter, so no later write can hide a change that a watch has missed.
        with self._client.lock(LOCK, ttl=TTL_SECONDS, wait=WAIT_SECONDS_MAX):
            last = int(self._client.get(COUNTER))
            acquired = sorted(one for each in self._contenders for one in each.events("acquired"))
            counts, tokens = map(list, zip(*acquired, strict=True))
            # Two holders at one time would have read the same count.
            assert counts == list(range(1, last + 1))
            assert tokens == sorted(set(tokens))
            self._wait_for_each(lambda each: last in each.seen())
            for each in self._contenders:
                assert each.seen() == sorted(set(each.seen())), f"{each.name} has gone back"

    def _wait_for_each(self, condition):
        def missing():
            return [each.name for each in self._contenders if not condition(each)]

        try:
            wait_until(lambda: not missing())
        except AssertionError as error:
            error.add_note(f"waited for {missing()}")
            raise


@contextmanager
def contending(release, directory, urls):
    """Run the clients during the block. Each must acquire the lock before and after it."""
    wrappers, contenders = {"old": wrapper_of(release), "new": ()}, []
    with connect(urls[0]) as client, ExitStack() as stack:
        client.set(COUNTER, "0")
        for (age, style), url in zip(CLIENTS, itertools.cycle(urls)):
            each = Contender(directory / f"{age}-{style}.jsonl", style, url, wrappers[age])
            stack.enter_context(each.process)
            stack.callback(each.process.kill)
            contenders.append(each)
        contention = Contention(client, contenders)
        contention.wait_for_more_writes()
        yield contention
        contention.wait_for_more_writes()
        for each in contenders:
            each.process.stdin.close()
        for each in contenders:
            assert each.process.wait(WAIT_SECONDS_MAX) == 0
            # `check_sources` reads these lists.
            is_old = (release / f"{each.process.pid}.sources").exists()
            assert is_old == each.name.startswith("old")
