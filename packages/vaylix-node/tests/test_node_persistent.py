"""A state machine that stores its log index gets each command once, across starts."""

import asyncio
import shutil

import pytest

from support.nodes import Cluster
from vaylix_node import DirectoryError, PersistentStateMachine


class Table(PersistentStateMachine):
    """The same object in a later start stands for its file."""

    def __init__(self) -> None:
        self.words, self.indexes, self.restore_count = [], [0], 0

    def applied_index(self):
        return self.indexes[-1]

    def apply(self, command, index):
        assert index > self.indexes[-1]
        self.words.append(command)
        self.indexes.append(index)

    def snapshot(self):
        return b" ".join(self.words)

    def restore(self, snapshot, index):
        self.words, self.indexes = snapshot.split(), [index]
        self.restore_count += 1


@pytest.mark.medium
async def test_a_start_applies_only_the_commands_that_the_state_lacks(tmp_path) -> None:
    words, table = [b"a", b"b", b"c", b"d"], Table()
    async with Cluster(tmp_path, 1) as cluster:
        await (await cluster.start(machine=table)).propose(words[0])
        await cluster.stop()
        # This snapshot ends with the entry of an election, which the table does not see.
        node = await cluster.start(machine=table)
        await node.read_barrier()
        await node.take_snapshot()
        await asyncio.gather(*map(node.propose, words[1:]))
        indexes = list(table.indexes)
        for kept in (4, 2, 1, 0):
            await cluster.stop()
            del table.words[kept:], table.indexes[kept + 1 :]
            await cluster.start(machine=table)
            assert await cluster.words() == words
            assert (table.restore_count, table.indexes[-3:]) == (kept == 0, indexes[-3:])


async def test_a_state_that_does_not_fit_its_node_is_refused(tmp_path) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        await (await cluster.start(machine=(table := Table()))).propose(b"a")
        await cluster.stop()
        shutil.rmtree(tmp_path / "n1")
        with pytest.raises(DirectoryError, match=r"another directory; .* an empty state machine"):
            await cluster.start(machine=table)
        table.indexes = [None]
        with pytest.raises(TypeError, match="must return an int"):
            await cluster.start(machine=table)
        table.restore = lambda _snapshot: None
        with pytest.raises(TypeError, match="take the index"):
            await cluster.start(machine=table)
