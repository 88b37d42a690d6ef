"""Keys, offline: none is lost that anything needs, whenever the change stops."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

from support.sample_history import (
    ARCHIVE,
    SOURCE,
    TARGET,
    PastWriter,
    open_engine,
    provider_of,
    restore_to,
    small_history,
    state_of,
)
from vaylix_storage import EnvKeyProvider, FileKeyProvider, KeyProvider, Keyring, find_loose_modes
from vaylix_storage.errors import DirectoryLockedError, KeyringError, StorageError
from vaylix_storage.offline.keys import key_status, rewrap_keys, rotate_keys
from vaylix_storage.offline.pitr import Point, inspect, window_of
from vaylix_storage.testing import MemoryVfs, SimulatedCrash, Survival, counting_random_bytes

ELSEWHERE = Path("/keys/vaylix.key")
SURVIVALS = [(data, names) for data in Survival for names in Survival]


def rotate(vfs: MemoryVfs, archive: Path | None = ARCHIVE, *, drop: bool = True) -> tuple[str, ...]:
    status = rotate_keys(
        SOURCE,
        vfs=vfs,
        provider=provider_of(vfs, SOURCE),
        now_ms=vfs.call_count,
        archive=archive,
        drop=drop,
        random_bytes=counting_random_bytes(1000 + vfs.call_count),
    )
    return status.dropped


def history_under_three_keys(vfs: MemoryVfs) -> PastWriter:
    """Return a closed history whose archive needs keys that the directory does not need."""
    writer = PastWriter(vfs)
    for number in range(1, 13):
        writer.append([b"a", b"%d" % number, b"a"], number * 10)
        if number % 3 == 0:
            writer.snapshot()
        if number in {4, 8}:
            writer.close()
            rotate(vfs, drop=False)
            writer.engine = open_engine(vfs)
    writer.close()
    return writer


def test_a_key_that_only_the_archive_needs_stays() -> None:
    vfs = MemoryVfs()
    writer = history_under_three_keys(vfs)
    provider = provider_of(vfs, SOURCE)
    alone = key_status(SOURCE, vfs=vfs, provider=provider)
    both = key_status(SOURCE, vfs=vfs, provider=provider, archive=ARCHIVE)
    assert [key.is_in_use for key in alone.keys] == [False, False, True]
    assert [key.is_in_use for key in both.keys] == [True, True, True]
    assert all(Path(file).is_relative_to(ARCHIVE) for file in both.keys[0].used_by)
    assert [key.is_active for key in both.keys] == [False, False, True]
    assert rotate(vfs, Path("/mistyped")) == ()
    # Of four keys the one that was made just now has sealed nothing.
    (unused,) = [key.key_id for key in key_status(SOURCE, vfs=vfs, provider=provider).keys][3:]
    assert rotate(vfs) == (unused,)
    for index in (0, 5, 20, 36):
        restore_to(vfs, Point(sequence=index), force=True)
        assert state_of(vfs, TARGET) == writer.states[index]
    assert set(rotate(vfs, None)) >= {both.keys[0].key_id, both.keys[1].key_id}
    # The next start gives the archive this keyring. What is lost then is said.
    open_engine(vfs).close()
    history = inspect(SOURCE, vfs=vfs, provider=provider, archive=ARCHIVE)
    assert history.problems
    window = window_of(history)
    assert window is not None
    assert window.latest == 36
    restore_to(vfs, Point(sequence=36), force=True)
    assert state_of(vfs, TARGET) == writer.states[36]


Change = Callable[[MemoryVfs], None]


def rotate_and_drop(vfs: MemoryVfs) -> None:
    rotate(vfs, None)


def rewrap_in_place(vfs: MemoryVfs) -> None:
    old = provider_of(vfs, SOURCE)
    rewrap_keys(SOURCE, vfs=vfs, old=old, new=old.next_key(), now_ms=1)


def rewrap_elsewhere(vfs: MemoryVfs) -> None:
    vfs.make_directory(ELSEWHERE.parent)
    rewrap_keys(SOURCE, vfs=vfs, old=provider_of(vfs, SOURCE), new=elsewhere(vfs), now_ms=1)


def rewrap_by_environment(vfs: MemoryVfs) -> None:
    rewrap_keys(SOURCE, vfs=vfs, old=provider_of(vfs, SOURCE), new=environment(), now_ms=1)


def elsewhere(vfs: MemoryVfs) -> FileKeyProvider:
    return FileKeyProvider(ELSEWHERE, vfs=vfs, random_bytes=counting_random_bytes(9))


def environment() -> EnvKeyProvider:
    return EnvKeyProvider("KEY", environment={"KEY": "5f" * 32})


def opens(vfs: MemoryVfs, providers: list[KeyProvider]) -> bool:
    """Return whether all of the directory can be read with one of them."""
    for provider in providers:
        try:
            history = inspect(SOURCE, vfs=vfs, provider=provider)
        except KeyringError:
            continue
        assert history.last_index == 36
        assert not history.problems
        return True
    return False


@pytest.mark.long
@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "change", [rotate_and_drop, rewrap_in_place, rewrap_elsewhere, rewrap_by_environment]
)
def test_a_crash_at_any_call_loses_no_key_and_the_same_call_does_the_rest(change: Change) -> None:
    call = 0
    finished = False
    while not finished:
        call += 1
        for survival in SURVIVALS:
            vfs = MemoryVfs()
            history_under_three_keys(vfs)
            vfs.power_cut(Survival.EVERYTHING, Survival.EVERYTHING)
            vfs.crash_at(vfs.call_count + call)
            try:
                change(vfs)
                finished = True
            except SimulatedCrash:
                pass
            vfs.power_cut(*survival)
            providers: list[KeyProvider] = [provider_of(vfs, SOURCE), elsewhere(vfs), environment()]
            assert opens(vfs, providers)
            try:
                change(vfs)
            except StorageError:
                # The old key opens nothing any more, since it was done.
                assert opens(vfs, providers[1:])
            assert opens(vfs, providers)
    assert call > 4


def test_the_keys_of_a_directory_in_use_are_not_checked() -> None:
    vfs = MemoryVfs()
    small_history(vfs)
    engine = open_engine(vfs)
    with pytest.raises(DirectoryLockedError) as caught:
        key_status(SOURCE, vfs=vfs, provider=provider_of(vfs, SOURCE))
    # There is no such option here.
    assert "--live" not in str(caught.value)
    engine.close()


REWRAPS = [
    (rewrap_in_place, lambda vfs: provider_of(vfs, SOURCE)),
    (rewrap_elsewhere, elsewhere),
    (rewrap_by_environment, lambda _: environment()),
]


@pytest.mark.medium
@pytest.mark.parametrize(("change", "new"), REWRAPS)
@pytest.mark.parametrize("survival", Survival)
def test_a_rewrap_retires_the_storage_key_wherever_it_crashes(change, new, survival) -> None:
    call, finished = 0, False
    while not finished:
        call += 1
        vfs = MemoryVfs()
        open_engine(vfs).close()
        path = SOURCE / "keyring.bin"
        old = Keyring.load(path, vfs=vfs, provider=provider_of(vfs, SOURCE))
        vfs.crash_at(vfs.call_count + call)
        with suppress(SimulatedCrash):
            change(vfs)
            finished = True
        vfs.power_cut(survival, survival)
        if not finished:
            change(vfs)
        keyring = Keyring.load(path, vfs=vfs, provider=new(vfs))
        assert keyring.active_key_id != old.active_key_id
        assert keyring.key(old.active_key_id) == old.key(old.active_key_id)
        assert all(len(key.providers) == 1 for key in keyring.keys)


def test_files_after_a_rewrap_have_a_new_key_and_earlier_points_can_be_restored() -> None:
    vfs = MemoryVfs()
    writer = history_under_three_keys(vfs)
    old = inspect(SOURCE, vfs=vfs, provider=provider_of(vfs, SOURCE), archive=ARCHIVE).keyring
    rewrap_in_place(vfs)
    writer.engine = open_engine(vfs)
    for number in range(13, 19):
        writer.append([b"a", b"%d" % number, b"a"], number * 10)
        writer.snapshot()
    writer.close()
    history = inspect(SOURCE, vfs=vfs, provider=provider_of(vfs, SOURCE), archive=ARCHIVE)
    later = [part for part in history.segments if part.last_index > 36]
    later += [part for part in history.snapshots if part.meta.index > 36]
    assert any(part.is_archived for part in later)
    new = key_status(SOURCE, vfs=vfs, provider=provider_of(vfs, SOURCE), archive=ARCHIVE).keys[-1]
    assert new.key_id not in {key.key_id.hex() for key in old.keys}
    assert {str(part.path) for part in later} <= set(new.used_by)
    for index in (5, 36, 54):
        restore_to(vfs, Point(sequence=index), force=True)
        assert state_of(vfs, TARGET) == writer.states[index]


@pytest.mark.parametrize(("mode", "is_loose"), [(0o440, False), (0o444, True), (0o460, True)])
def test_another_user_may_hand_over_the_key_through_the_group(monkeypatch, mode, is_loose) -> None:
    vfs = MemoryVfs()
    open_engine(vfs).close()
    rewrap_elsewhere(vfs)
    vfs.set_mode(ELSEWHERE, mode)
    monkeypatch.setattr(MemoryVfs, "is_own", lambda _, path: path != ELSEWHERE)
    assert bool(find_loose_modes(SOURCE, vfs=vfs, others=[ELSEWHERE])) == is_loose
