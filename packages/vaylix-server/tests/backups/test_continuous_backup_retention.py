"""What retention of the continuous backup keeps, case by case."""

from __future__ import annotations

import os

import pytest

from vaylix_server.backups.continuous.catalog import is_fork
from vaylix_server.backups.continuous.files import BackupFiles, DamagedFileError, Genesis, PieceHead
from vaylix_server.backups.continuous.names import BackupKey, FileName
from vaylix_server.backups.continuous.upload.retention import prune, survey
from vaylix_server.builtin.backup_directory import DirectoryStore

KEY = BackupKey(bytes(32))
DATABASE = KEY.database("a", is_cluster=True)
HEAD = PieceHead(Genesis("a", 0, {}), 0, None)
WINDOW = 25


class Folder:
    """Files with one serial a second. All clocks agree, unless a test changes them."""

    def __init__(self, root) -> None:
        self.root, self.files = root, BackupFiles(DirectoryStore(root), KEY)

    def chain(self, number, seconds, bases, *, database=DATABASE, clock=lambda at: at) -> list:
        made = [
            FileName(
                database, f"{number:06}-{number:016}", at, at, 1000 * clock(at), 1000 * at, kind
            )
            for at in seconds
            for kind in ((True, False) if at in bases else (False,))
        ]
        for file in made:
            path = self.path(file)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(b"".join(self.files.seal_piece(file, HEAD, [])))
            os.utime(path, (clock(file.serial),) * 2)
        return made

    def path(self, file):
        return self.root / KEY.path(file)

    def prune(self, own: list) -> None:
        base = max(file for file in own if file.is_base)
        found = survey(self.files, DATABASE, own[-1].uptime_ms - 1000 * WINDOW)
        prune(self.files, found, base, own[-1], 1000 * WINDOW)

    def left(self, chain: list) -> list:
        return [file for file in chain if self.path(file).exists()]


@pytest.fixture
def folder(tmp_path) -> Folder:
    return Folder(tmp_path)


def test_the_last_base_before_the_window_stays_with_all_that_follows(folder) -> None:
    ended = folder.chain(1, range(1, 5), {1})
    other = folder.chain(2, range(1, 49), {1, 10})
    own = folder.chain(3, range(5, 51), {5, 20, 30})
    folder.prune(own)
    assert folder.left(ended) == []
    assert folder.left(other) == [file for file in other if file.serial >= 10]
    assert folder.left(own) == [file for file in own if file.serial >= 20]


def test_a_jump_of_the_clocks_of_both_node_and_store_removes_nothing(folder) -> None:
    ended = folder.chain(1, range(1, 5), {1})
    own = folder.chain(2, range(5, 20), {5, 9, 15}, clock=lambda at: at + 10**8 * (at > 10))
    folder.prune(own)
    assert folder.left(ended + own) == ended + own


def test_files_that_the_store_calls_recent_stay(folder) -> None:
    ended, own = folder.chain(1, range(1, 5), {1}), folder.chain(2, range(5, 51), {5, 20})
    for file in ended + own:
        os.utime(folder.path(file), (50, 50))
    folder.prune(own)
    assert folder.left(ended + own) == ended + own


def test_the_base_before_a_damaged_one_stays(folder) -> None:
    own = folder.chain(1, range(1, 51), {1, 20, 30})
    folder.path(next(file for file in own if file.serial == 20)).write_bytes(b"damaged")
    folder.prune(own)
    assert folder.left(own) == own


@pytest.mark.parametrize("harm", ["damaged base", "missing base", "missing piece"])
def test_a_node_whose_own_chain_is_broken_removes_nothing(folder, harm) -> None:
    ended, own = folder.chain(1, range(1, 5), {1}), folder.chain(2, range(5, 51), {5})
    path = folder.path(own[0 if harm.endswith("base") else 7])
    if harm.startswith("damaged"):
        path.write_bytes(path.read_bytes()[:-1])
    else:
        path.unlink()
    with pytest.raises(DamagedFileError):
        folder.prune(own)
    assert folder.left(ended) == ended


def test_foreign_files_and_other_databases_stay(folder) -> None:
    other = folder.chain(1, range(1, 5), {1}, database=KEY.database("b", is_cluster=True))
    ended, own = folder.chain(1, range(1, 5), {1}), folder.chain(2, range(5, 51), {5})
    beside = folder.path(ended[0]).parent
    foreign = [beside / "notes.txt", beside / f"0000000002-2-2000-2000-{'0' * 16}.log"]
    for path in foreign:
        path.touch()
        os.utime(path, (0, 0))
    folder.prune(own)
    assert sorted(beside.iterdir()) == sorted(foreign)
    assert folder.left(other) == other


def test_equal_content_under_one_name_shares_no_salt_and_no_ciphertext(folder) -> None:
    file = FileName(DATABASE, f"000001-{0:016}", 1, 1, 1, 1, is_base=False)
    sealed = [part for _ in range(50) for part in folder.files.seal_piece(file, HEAD, [])]
    assert len({part[8:] for part in sealed}) == len(sealed)
    assert KEY.keyring.key(KEY.keyring.active_key_id) != bytes(32)


@pytest.mark.parametrize(
    ("is_cluster", "serial", "index", "expected"),
    [
        (False, 5, 10, False),  # A restart.
        (False, 6, 10, False),  # The last upload of a killed process has arrived late.
        (False, 5, 11, False),  # A server starts from an older copy.
        (False, 6, 11, True),
        (False, 7, 10, True),
        (True, 5, 10, False),
        (True, 5, 11, True),  # The abandoned history of a cluster would reach furthest.
    ],
)
def test_which_chains_of_one_directory_conflict(is_cluster, serial, index, expected) -> None:
    database = KEY.database("a", is_cluster=is_cluster)
    earlier = FileName(database, "1-a", serial, index, 0, 0, is_base=False)
    assert is_fork(earlier, "2-b", Genesis("a", 10, {"1-a": 5})) is expected
