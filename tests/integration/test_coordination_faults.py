"""Locks, once keys, READ and watches on a real cluster, while nodes, links and lock holders fail.

Each kind of client contends from a process of its own, and the last one only through a follower
that serves. Each fault comes once; `VAYLIX_CLUSTER_MINUTES=10` goes on with random ones for so
long, and `VAYLIX_CLUSTER_SEED` chooses them.
"""

from __future__ import annotations

import bisect
import itertools
import json
import os
import random
import signal
import subprocess
import sys
import threading
import time
from collections import defaultdict
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from types import SimpleNamespace

import pytest

import vaylix_protocol as vtp
from support.client_kinds import KINDS
from support.compared_nodes import wait_for_agreement
from support.faults import Clocks, Links
from support.processes import eventually
from vaylix_client import blocking
from vaylix_server.testing import ClusterProcesses, free_ports

MINUTES = float(os.environ.get("VAYLIX_CLUSTER_MINUTES", "0"))
SEED = int(os.environ.get("VAYLIX_CLUSTER_SEED", "0"))
pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(300 + 120 * MINUTES),
    pytest.mark.usefixtures("compared_nodes"),
]

TIMES = (
    "--replication-heartbeat-interval-ms=100",
    "--replication-election-timeout-min-ms=600",
    "--replication-election-timeout-max-ms=1200",
    "--replication-ack-timeout-ms=1500",
)
NAMES = ("n1", "n2", "n3")
SERVING = "n3"
# Far more than a lock lives.
OFFSETS_MS = (-25_000, 5_000, 25_000)
WRITES = ("added", "updated", "written")
FAULTS = (
    "clocks are set",
    "holder stops",
    "leader is killed",
    "follower is cut off",
    "leader is deaf",
    "holder stops",
    "leader is cut off",
)
MORE_FAULTS = (
    "leader stops",
    "leader is mute",
    "follower stops",
    "follower is killed",
    "follower is deaf",
    "client stops",
)


class Contender:
    """A process of `support.contender`, and its events by their kind."""

    def __init__(self, kind: str, url: str) -> None:
        self.kind = kind
        self.events = defaultdict(list)
        self.process = subprocess.Popen(
            [sys.executable, "-m", "support.contender", kind, url],
            cwd=Path(__file__).parents[1],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self._reader = threading.Thread(target=self._read)
        self._reader.start()

    def order(self, word: str) -> None:
        print(word, file=self.process.stdin, flush=True)

    def is_stopped(self) -> bool:
        return bool(os.waitid(os.P_PID, self.process.pid, os.WSTOPPED | os.WNOHANG))

    def close(self) -> None:
        with self.process:
            self.process.kill()
            self._reader.join()

    def _read(self) -> None:
        for line in self.process.stdout:
            event = SimpleNamespace(**json.loads(line))
            self.events[event.what].append(event)


class Reader(threading.Thread):
    """Sends READ to one node, whatever its role."""

    def __init__(self, cluster: ClusterProcesses, name: str) -> None:
        super().__init__(name=name)
        self._cluster = cluster
        self._is_over = threading.Event()
        self.reads = []
        self.refusals = []
        self.start()

    def run(self) -> None:
        while not self._is_over.wait(0.05):
            with suppress(OSError), self._cluster.admin(self.name) as client:
                while not self._is_over.wait(0.01):
                    begin, reply = time.monotonic(), client.ask(vtp.Read((b"n/added",)))
                    if isinstance(reply, vtp.ErrorReply):
                        self.refusals.append(reply.code)
                        continue
                    value, end = int(reply.items[0].value or 0), time.monotonic()
                    self.reads.append(SimpleNamespace(begin=begin, at=end, value=value))

    def close(self) -> None:
        self._is_over.set()
        self.join()


class Trial:
    """The cluster, its clients and the faults."""

    def __init__(self, directory: Path, ends: ExitStack) -> None:
        ports = dict(zip(NAMES, free_ports(len(NAMES)), strict=True))
        self.chance = random.Random(SEED)
        self.links, self.clocks = ends.enter_context(closing(Links(ports))), Clocks(directory)
        self.cluster = ClusterProcesses(
            directory,
            *TIMES,
            ports=ports,
            addresses=self.links.addresses,
            wrapper=self.clocks.wrapper,
        )
        self.start(SERVING)
        ends.enter_context(self.cluster)
        ends.callback(self._show_logs)
        if self.cluster.wait_for_leader() != SERVING:
            self.cluster.wait_until_current(SERVING)
        urls = [self.url(*NAMES)] * (len(KINDS) - 1) + [self.url(SERVING)]
        self.contenders = [
            ends.enter_context(closing(Contender(*pair))) for pair in zip(KINDS, urls, strict=True)
        ]
        self.readers = [ends.enter_context(closing(Reader(self.cluster, name))) for name in NAMES]
        self._holders = itertools.cycle(self.contenders[::2] + self.contenders[1::2])

    def start(self, name: str):
        return self.cluster.start(name, *["--follower-mode=serve"] * (name == SERVING))

    def url(self, *names: str) -> str:
        hosts = ("{}:{}".format(*self.cluster.nodes[name].address) for name in names)
        return f"vaylix://vaylix:{self.cluster.password}@{','.join(hosts)}"

    def events(self, *kinds: str) -> list[SimpleNamespace]:
        return [event for each in self.contenders for kind in kinds for event in each.events[kind]]

    def log(self, step: str) -> None:
        counts = {kind: [len(each.events[kind]) for each in self.contenders] for kind in WRITES}
        counts["refused"] = len(self.events("refused"))
        counts["read"] = [len(reader.reads) for reader in self.readers]
        sys.stdout.write(f"{time.monotonic():.1f} {step}; so far {counts}\n")

    def _show_logs(self) -> None:
        """Write the logs of the nodes, which are gone by then unless the test has failed."""
        for name, node in self.cluster.nodes.items():
            sys.stdout.writelines(f"{name}: {line}\n" for line in node.lines)

    def wait_for(self, probe):
        def checked():
            for each in self.contenders:
                assert each.process.poll() is None, f"the {each.kind} client has failed"
            for name, node in self.cluster.nodes.items():
                assert "server.shutdown" not in node.lines[-1], f"{name} has stopped by itself"
            return probe()

        return eventually(checked)

    def _leads(self, name: str) -> bool:
        with suppress(OSError):
            return self.cluster.health(name)["role"] == "leader"
        return False

    def wait_for_more(self, *histories: list, count: int = 1) -> None:
        before = sum(map(len, histories))
        self.wait_for(lambda: sum(map(len, histories)) >= before + count)

    def wait_for_writes(self) -> None:
        """Wait for more writes of each kind than can have been under way."""
        for kind in WRITES:
            histories = [each.events[kind] for each in self.contenders]
            self.wait_for_more(*histories, count=len(histories) + 1)

    def wait_for_recovery(self) -> None:
        for reader in self.readers:
            self.wait_for_more(reader.reads, count=2)
        for each in self.contenders:
            self.wait_for_more(each.events["added"])
        self.wait_for_writes()

    def inject(self, fault: str):
        """Return a context that begins with a fault in effect, and ends it."""
        whom, what = fault.split(maxsplit=1)
        others = {"clocks": self._set_clocks, "holder": self._stop_holder}
        others["client"] = self._stop_client
        return others[whom]() if whom in others else self._fail_node(whom, what)

    @contextmanager
    def _set_clocks(self):
        """They stay so during later faults."""
        offsets = self.chance.sample(OFFSETS_MS, len(NAMES))
        for node, offset in zip(self.cluster.nodes.values(), offsets, strict=True):
            self.clocks.set_offset(node.pid, offset)
        self.wait_for(
            lambda: any("clock_offset" in self.cluster.health(name)["reason"] for name in NAMES)
        )
        yield

    @contextmanager
    def _stop_holder(self):
        holder = next(self._holders)
        before = len(holder.events["paused"])
        holder.order("pause")
        self.wait_for(holder.is_stopped)
        token = self.wait_for(lambda: holder.events["paused"][before:])[0].token
        yield
        holder.process.send_signal(signal.SIGCONT)
        self.wait_for(lambda: token in tokens(self.events("written", "refused")))

    @contextmanager
    def _stop_client(self):
        process = self.chance.choice(self.contenders).process
        process.send_signal(signal.SIGSTOP)
        yield
        process.send_signal(signal.SIGCONT)

    @contextmanager
    def _fail_node(self, role: str, what: str):
        name = self.cluster.wait_for_leader()
        if role == "follower":
            name = self.chance.choice([other for other in NAMES if other != name])
        node = self.cluster.nodes[name]
        with ExitStack() as repairs:
            if what == "is killed":
                node.kill()
                repairs.callback(lambda: self.start(name).wait_until_listening())
            elif what == "stops":
                node.signal(signal.SIGSTOP)
                repairs.callback(node.signal, signal.SIGCONT)
            else:
                # The writes of a deaf leader are replicated, and their outcome is unknown.
                ways = {"is cut off": ("in", "out"), "is deaf": ("in",), "is mute": ("out",)}[what]
                self.links.cut(*((name, way) for way in ways))
                repairs.callback(self.links.cut)
            self.wait_for(lambda: any(self._leads(other) for other in NAMES if other != name))
            yield name
            if what not in ("is killed", "stops"):
                reader = self.readers[NAMES.index(name)]
                self.wait_for_more(reader.refusals, reader.reads)


def tokens(events) -> list[int]:
    return [event.token for event in events]


def read_journal(client) -> dict[int, int]:
    """Return the revision of each guarded write by its token."""
    items, has_more = [], True
    while has_more:
        page = client.read_prefix_page("journal/", after=items[-1].key if items else None)
        items, has_more = items + page.items, page.has_more
    return {int(item.key.removeprefix("journal/")): item.revision for item in items}


def check_locks(trial: Trial, journal: dict[int, int]) -> None:
    issued = sorted(tokens(trial.events("written", "refused")))
    assert len(set(issued)) == len(issued), "a token was issued twice"
    # An overlap of two holders would show as a step back, too.
    held = tokens(sorted(trial.events("held"), key=lambda event: event.at))
    assert held == sorted(held), "a lock was held after one with a higher token"
    # A token is a revision: a write must come before the acquire of the next holder.
    for token, successor in itertools.pairwise(issued):
        assert journal.get(token, 0) < successor, "a write with a stale token was applied"
    assert sorted(journal) == sorted(tokens(trial.events("written")))
    paused = set(tokens(trial.events("paused")))
    assert paused
    assert paused <= set(tokens(trial.events("refused"))) & set(tokens(trial.events("lost")))


def check_counts(trial: Trial, totals: dict[str, int]) -> None:
    for kind, total in totals.items():
        values = sorted(event.value for event in trial.events(kind))
        assert values == list(range(1, total + 1)), f"not {kind} exactly once"


def check_reads(trial: Trial) -> None:
    """A READ has at least what any write or read had returned before it was sent."""
    reads = [read for reader in trial.readers for read in reader.reads]
    answers = sorted((each.at, each.value) for each in reads + trial.events("added"))
    highest = [0, *itertools.accumulate((value for _, value in answers), max)]
    for reader in trial.readers:
        assert set(reader.refusals) <= {"SRV-037"}
        for read in reader.reads:
            known = highest[bisect.bisect(answers, (read.begin,))]
            assert read.value >= known, f"a READ on {reader.name} was stale"
    assert any(reader.refusals for reader in trial.readers)


def check_watches(trial: Trial) -> None:
    for each, kind in itertools.product(trial.contenders, ("key", "prefix")):
        for old, new in itertools.pairwise(event.state for event in each.events[kind]):
            assert old[0] < new[0], f"a watch of the {each.kind} client went back"


def finish(trial: Trial):
    """Write the final state while the leader, on which the watches wait, is stopped."""
    for each in trial.contenders:
        each.order("finish")
    trial.wait_for(lambda: len(trial.events("finished")) == len(WRITES) * len(KINDS))

    def is_final(each: Contender) -> bool:
        states = [event.state for kind in ("key", "prefix") for event in each.events[kind][-1:]]
        return states == [[last.revision, 0], [last.revision, 0, totals["updated"]]]

    with (
        trial.inject("leader stops") as stopped,
        blocking.connect(trial.url(*set(NAMES) - {stopped}), connect_timeout_seconds=60) as client,
    ):
        totals = {kind: int(client.read(f"n/{kind}").value) for kind in ("added", "updated")}
        journal = read_journal(client)
        with client.transaction(once="once/last") as last:
            last.set("n/added", "0")
        connected = trial.contenders[:-1] if stopped == SERVING else trial.contenders
        trial.wait_for(lambda: all(map(is_final, connected)))
    trial.wait_for(lambda: all(map(is_final, trial.contenders)))
    return totals, journal


def test_locks_counts_reads_and_watches_hold_under_faults(tmp_path: Path) -> None:
    with ExitStack() as ends:
        trial = Trial(tmp_path, ends)
        end = time.monotonic() + 60 * MINUTES
        more = iter(lambda: trial.chance.choice(FAULTS + MORE_FAULTS), None)
        trial.wait_for_recovery()
        for fault in itertools.chain(
            FAULTS, itertools.takewhile(lambda _: time.monotonic() < end, more)
        ):
            trial.log(fault)
            with trial.inject(fault):
                trial.wait_for_writes()
            trial.wait_for_recovery()
        for reader in trial.readers:
            reader.close()
        totals, journal = finish(trial)
        wait_for_agreement(trial.cluster)
        while trial.cluster.nodes:
            trial.cluster.nodes.popitem()[1].kill()
    trial.log("end")
    check_locks(trial, journal)
    check_counts(trial, totals)
    check_reads(trial)
    check_watches(trial)
