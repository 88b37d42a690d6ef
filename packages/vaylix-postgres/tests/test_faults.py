"""Servers with encryption lose nothing while a primary and its synchronous standby fail.

The seed chooses the order of the faults, their moments and the servers that are killed.
`VAYLIX_CLUSTER_SEED` sets another. A seed does not determine how the threads interleave.
"""

import base64
import itertools
import json
import os
import random
import time
import uuid
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace

import pytest

from support.engine_faults import Servers, checked_load
from support.processes import eventually, vaylix
from vaylix_client.blocking import connect
from vaylix_client.errors import ClientError

SEED = int(os.environ.get("VAYLIX_CLUSTER_SEED", "0"))
TIMEOUT_SECONDS = 2
# In the order of keys it lies between the totals and the lines of the ledger. It is more than a
# server fetches ahead, so a dump that pauses after its first part has read only the totals.
PADDING = {f"padding/{number:02}": bytes([number]) * 100_000 for number in range(45)}
ACCOUNTS = ["a", "b", "c", "d", "e", "f"]


class Ledger:
    """Each transaction adds a line under a new key, and raises the total of its account.

    Later writes can hide the loss of an increment, but not that of a line.
    """

    def __init__(self):
        self.confirmed, self.dumps = [], []
        self.dumps_beside_writes = 0

    def append(self, account, client):
        line = f"z/{account}/{uuid.uuid4()}"
        with client.transaction() as tx:
            tx.incr(f"account/{account}")
            tx.set(line, "")
        self.confirmed.append(line)

    def dump(self, client, meanwhile=lambda: time.sleep(0.2)):
        """Fetch a dump, and call `meanwhile` after its first part."""
        parts, earlier, later = [], set(self.confirmed), []

        def write(part):
            if not parts:
                before = len(self.confirmed)
                meanwhile()
                later.extend(self.confirmed[before:])
            parts.append(part)
            return len(part)

        client.backup_download(SimpleNamespace(write=write, flush=lambda: None))
        entries = json.loads(b"".join(parts))["entries"]
        values = {each["key"]: base64.b64decode(each["value_base64"]) for each in entries}
        assert PADDING.items() <= values.items()
        dump = Dump({key: values[key] for key in values.keys() - PADDING}, earlier)
        self.dumps_beside_writes += not dump.lines.issuperset(later)
        self.dumps.append(dump)

    def check(self):
        """Require that the dumps show moments of one history, which ends with the last one."""
        for dump in self.dumps:
            dump.check()
        history = sorted((dump.lines for dump in self.dumps[:-1]), key=len)
        for earlier, later in itertools.pairwise([*history, self.dumps[-1].lines]):
            assert not earlier - later, "a dump has shown writes that were lost"


class Dump:
    """The values of a dump, and the lines that were confirmed before it began."""

    def __init__(self, values, confirmed_before):
        self._values, self._confirmed_before = values, confirmed_before
        self.lines = {key for key in values if key.startswith("z/")}

    def check(self):
        values = self._values
        assert not self._confirmed_before - self.lines, "confirmed writes are missing"
        totals = Counter({name: int(values.get(f"account/{name}", 0)) for name in ACCOUNTS})
        assert totals == Counter(line.split("/")[1] for line in self.lines), "a dump is torn"
        assert values.get("pair/a") == values.get("pair/b")
        assert int(values.get("sum", 0)) == sum(key.startswith("once/") for key in values)


class Faults:
    """Each method of `ALL` ends with a primary and a synchronous standby."""

    def __init__(self, pair, servers, ledger, rng):
        self._pair, self._servers, self._ledger, self._rng = pair, servers, ledger, rng

    def restart_standby(self):
        self._pair.standby.stop("immediate")
        self._pause()
        self._pair.standby.start()

    def restart_primary(self):
        self._pair.restart_primary(self._rng.choice(["fast", "immediate"]))

    def promote(self):
        self._pair.fail_over()
        self._pause()
        self._pair.rebuild_standby()

    def cut_off_and_reconnect(self):
        self._cut_off()
        self._dump_after_timeouts()
        self._pair.reconnect()

    def cut_off_and_promote(self):
        self._cut_off()
        self._servers.replace(self._rng.randrange(3))
        self._dump_after_timeouts()
        self.promote()

    def cut_off_restart_and_promote(self):
        self._cut_off()
        self.restart_primary()
        # The primary now shows the commits that were waiting. No server may pass them on.
        self._servers.replace(self._rng.randrange(3))
        self.try_dump()
        self.promote()

    ALL = (
        *(restart_standby, restart_primary, promote),
        *(cut_off_and_reconnect, cut_off_and_promote, cut_off_restart_and_promote),
    )

    def run_within_dump(self, fault, await_writes):
        """Pause a dump until writes have resumed after a fault; return whether it has completed."""
        begun = []

        def meanwhile():
            begun.append(fault)
            self._pause()
            fault(self)
            await_writes()
            # Only then has a new standby the commits from before it became synchronous.
            self._pair.await_replay()

        while not begun:
            is_complete = self.try_dump(meanwhile)
        return is_complete

    def dump_until(self, stopping):
        while not stopping.wait(1):
            self.try_dump()

    def try_dump(self, *meanwhile):
        try:
            with connect(self._servers.url) as client:
                self._ledger.dump(client, *meanwhile)
        except ClientError:
            time.sleep(0.1)
            return False
        return True

    def _cut_off(self):
        self._pair.cut_off()
        eventually(self._pair.waiting_commits)

    def _dump_after_timeouts(self):
        time.sleep(TIMEOUT_SECONDS + 0.2)
        eventually(self.try_dump)

    def _pause(self):
        time.sleep(self._rng.uniform(0, 0.3))


@pytest.mark.long
@pytest.mark.timeout(900)
def test_no_write_is_lost_no_token_falls_and_each_dump_is_consistent(pair, tmp_path):
    rng, ledger = random.Random(SEED), Ledger()
    for server in (pair.primary, pair.standby):
        # For a standby that returns after a checkpoint.
        server.configure("wal_keep_size", "256MB")
    pair.make_synchronous()
    key = f"--data-engine-key-file={tmp_path}/engine.key"
    engine = ("--data-engine=postgres", f"--data-engine-url={pair.url}")
    assert vaylix(*engine, key, "engine", "encrypt").code == 0
    timeout = f"--replication-ack-timeout-ms={TIMEOUT_SECONDS * 1000}"
    with Servers([pair.url] * 3, tmp_path, key, timeout) as servers:
        faults = Faults(pair, servers, ledger, rng)
        with connect(servers.url) as client:
            for name, value in PADDING.items():
                client.set(name, value)
        appends = [partial(ledger.append, account) for account in ACCOUNTS]
        with ThreadPoolExecutor(1) as thread, checked_load(servers.url, 2, *appends) as work:
            dumper = thread.submit(faults.dump_until, work.stopping)
            order = rng.sample(Faults.ALL, len(Faults.ALL))
            completed = [faults.run_within_dump(each, work.wait_for_progress) for each in order]
            servers.check_revocation(rng)
        dumper.result()
        eventually(faults.try_dump)
    ledger.check()
    # A dump outlasts a fault of the standby, and fails with its primary.
    assert set(completed) == {True, False}
    assert ledger.dumps_beside_writes >= sum(completed)
