"""The interface of the embedded database."""

from __future__ import annotations

import sys
import time
import warnings
from functools import partial
from typing import TYPE_CHECKING, Final, NoReturn, Self, cast

from vaylix_storage._local_paths import local_path
from vaylix_storage._names import KEY_NAME
from vaylix_storage._real_vfs import RealVfs
from vaylix_storage.commands import (
    Clear,
    Command,
    Del,
    Exec,
    Expire,
    GetDel,
    Persist,
    Rename,
    SetCondition,
)
from vaylix_storage.directory._engine import Engine
from vaylix_storage.errors import DirectoryLockedError
from vaylix_storage.keys._key_providers import FileKeyProvider
from vaylix_storage.keyspace._glob import Glob
from vaylix_storage.keyspace._results import CommandFailure, ExecResult, Result, SimpleResult, Sum
from vaylix_storage.log._options import SEGMENT_BYTES_MAX_DEFAULT, SyncPolicy
from vaylix_storage.store._arguments import (
    add_command,
    check_bytes,
    check_number,
    check_time,
    engine_options,
    set_command,
)
from vaylix_storage.store._batch import StoreBatch, failure_of
from vaylix_storage.store._clock import StoreClock, system_clock_ms
from vaylix_storage.store._compaction import Compaction
from vaylix_storage.store._copies import Copies
from vaylix_storage.store._core import Core
from vaylix_storage.store._items import StoreItem, StoreSum, check_guards, read_keys, read_prefix
from vaylix_storage.store._lock import CallLock
from vaylix_storage.store._state import load, recovery_epilogue

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    from vaylix_storage._vfs import Vfs
    from vaylix_storage.commands import RevisionGuard, SimpleCommand
    from vaylix_storage.directory._retention import RetentionPolicy
    from vaylix_storage.format._snapshot_format import SnapshotMeta
    from vaylix_storage.keys._key_providers import KeyProvider
    from vaylix_storage.keyspace._keyspace import Keyspace
    from vaylix_storage.log._options import RecoveryReport


_SCAN_COUNT_DEFAULT: Final = 100
_LOCK_POLL_SECONDS: Final = 0.01


class Store:
    """An open database; `Store.open` makes one. Use it as a context manager, or close it.

    Keys and values are bytes; one key and its value together take at most 16 MiB. Times to live are
    in ms. After a write has failed with LogPoisonedError nothing more is written: open the store
    again. Reads and writes raise LogClosedError after `close`, TypeError for an argument that is
    not exactly of the declared type (bytes, int or bool), and ValueError for a number out of range,
    such as a negative `ttl_ms`; nothing is changed then.

    All data are held in memory. On disk, each write is a numbered entry of the *log*. A *snapshot*
    is a file with all keys as of one entry, so that `open` replays only the later entries.
    """

    _is_released_when_dropped = False

    def __init__(
        self, engine: Engine, keyspace: Keyspace, vfs: Vfs, now_ms: Callable[[], int], entry_ms: int
    ) -> None:
        """Use `Store.open`; `entry_ms` is the time of the last entry of the log."""
        clock = StoreClock(now_ms, entry_ms, engine.directory.path, vfs)
        self._core = Core(engine, keyspace, clock, entry_ms)
        self._recovery = engine.log.recovery
        self._lock = CallLock()
        self._copies = Copies(self._core, self._lock, vfs)
        self._compaction: Compaction | None = None

    @classmethod
    def open(  # noqa: PLR0913 - independent keyword options
        cls,
        path: Path | str,
        *,
        auto_compact: bool = False,
        key_provider: KeyProvider | None = None,
        sync_policy: SyncPolicy = SyncPolicy.SYNC,
        segment_bytes_max: int = SEGMENT_BYTES_MAX_DEFAULT,
        retention: RetentionPolicy | None = None,
        archive_directory: Path | str | None = None,
        vfs: Vfs | None = None,
        now_ms: Callable[[], int] = system_clock_ms,
        lock_timeout_ms: int = 0,
    ) -> Store:
        """Open or create a data directory, and load its data into memory.

        With `auto_compact`, writes and `close` take snapshots and remove the log before them, also
        that of earlier runs. The directory then stays below three times the live data plus 32 MiB.
        Without `auto_compact`, the log grows until you call `snapshot`. That call removes the old
        log files and snapshots that exceed the limits of `retention`; the rest stay for
        `restore_to_point`.

        Without a key provider the key that unlocks the encrypted data is kept in the directory's
        file `storage.key`; it should be kept elsewhere if the directory is copied to where others
        can read it. `now_ms` returns Unix time in ms, an int.

        Raises subclasses of StorageError: DirectoryLockedError for a directory that is still in use
        after `lock_timeout_ms`, ForeignFormatError for one that belongs to a server,
        CorruptionError, KeyringError and others.
        """
        options = engine_options(
            sync_policy, segment_bytes_max, retention, archive_directory, auto_compact=auto_compact
        )
        check_number("lock_timeout_ms", lock_timeout_ms)
        opened_ms = now_ms()
        check_time(opened_ms)
        vfs = RealVfs() if vfs is None else vfs
        open_engine = partial(
            Engine.open,
            # The process may go to another directory meanwhile.
            local_path(path, "path").absolute(),
            vfs=vfs,
            provider=key_provider,
            options=options,
            now_ms=opened_ms,
        )
        engine = _when_unlocked(open_engine, lock_timeout_ms)
        try:
            keyspace, entry_ms = load(engine)
            store = cls(engine, keyspace, vfs, now_ms, entry_ms)
            if auto_compact:
                store._compaction = Compaction(store._core, store._lock, store._copies, vfs)
            if engine.log.last_index == 0:
                store._core.append_marker(store._core.write_time())
        except BaseException:
            engine.abandon()
            raise
        # On a simulated disk, a dropped store stands for a process that has crashed.
        store._is_released_when_dropped = isinstance(vfs, RealVfs)
        return store

    # Reading

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key, or None."""
        check_bytes(key)
        return self._lock.run(lambda: self._core.keyspace.get(key, self._core.read_time()))

    def get_many(self, *keys: bytes) -> list[bytes | None]:
        """Return the values of several keys at one moment."""
        check_bytes(*keys)
        return self._lock.run(lambda: list(self._core.keyspace.mget(keys, self._core.read_time())))

    def read(self, key: bytes) -> StoreItem:
        """Return value, revision and time to live of a key, also of one that is absent.

        Each write of a value has a revision above all earlier ones; `StoreBatch.check` compares it.
        """
        return self.read_many(key)[0]

    def read_many(self, *keys: bytes) -> list[StoreItem]:
        """Return the result of `read` for each key, with no write between the reads."""
        check_bytes(*keys)
        return self._lock.run(lambda: read_keys(self._core.keyspace, keys, self._core.read_time()))

    def read_prefix(self, prefix: bytes) -> list[StoreItem]:
        """Return the items of all keys that begin with a literal prefix, sorted, at one moment.

        The first call builds a sorted index of all keys. Later calls only search it, and read the
        matching keys.
        """
        check_bytes(prefix)
        core = self._core
        return self._lock.run(lambda: read_prefix(core.keyspace, prefix, core.read_time()))

    def exists(self, key: bytes) -> bool:
        """Return whether a key exists."""
        check_bytes(key)
        return self._lock.run(lambda: self._core.keyspace.exists(key, self._core.read_time()))

    def version(self, key: bytes) -> int:
        """Return how often a key was written since it was created; 0 if it is absent."""
        check_bytes(key)
        return self._lock.run(lambda: self._core.keyspace.version(key, self._core.read_time()))

    def ttl(self, key: bytes) -> int | None:
        """Return how many ms a key has left; None if it does not expire, or is absent."""
        return self.read(key).ttl

    def scan(
        self, pattern: bytes | None = None, count: int = _SCAN_COUNT_DEFAULT
    ) -> Iterator[bytes]:
        """Yield all keys, or those that match a pattern (`*` any text, `?` one character).

        The keys are not sorted. They are fetched in pages of about `count`, and writes may happen
        between two pages: a key that exists all the while is yielded exactly once, and a key that
        is added after the first one was yielded is left out.
        """
        if pattern is not None:
            check_bytes(pattern)
        check_number("count", count)
        self._check_open()
        return self._scan(pattern, count)

    def __len__(self) -> int:
        """Return the number of keys, without a scan."""
        return self._lock.run(lambda: self._core.keyspace.key_count(self._core.read_time()))

    def __contains__(self, key: bytes) -> bool:
        return self.exists(key)

    # Writing

    def set(
        self,
        key: bytes,
        value: bytes | int,
        *,
        ttl_ms: int | None = None,
        condition: SetCondition = SetCondition.NONE,
        keep_ttl: bool = False,
        if_version: int | None = None,
    ) -> bool:
        """Write a value; False if a condition did not hold and nothing was written.

        An int is stored as its decimal text, and is read as bytes.

        Without `ttl_ms` or `keep_ttl` the key does not expire; a `ttl_ms` of 0 removes it.
        `keep_ttl` keeps the key's present expiry. `condition` requires the key to be absent (NX) or
        present (XX). `if_version` requires that it exists, and that `version` returns this number
        for it.
        """
        command = set_command(
            key,
            value,
            ttl_ms=ttl_ms,
            condition=condition,
            keep_ttl=keep_ttl,
            if_version=if_version,
        )
        return self._write(command) is not False

    def delete(self, *keys: bytes) -> int:
        """Remove keys; return how many there were."""
        check_bytes(*keys)
        if not keys:
            self._check_open()
            return 0
        return cast("int", self._write(Del(keys)))

    def pop(self, key: bytes) -> bytes | None:
        """Remove a key and return its value, or None."""
        check_bytes(key)
        result = self._write(GetDel(key))
        return result if isinstance(result, bytes) else None

    def incr(self, key: bytes) -> int:
        """Add one as `add` does, which keeps the key's time to live, and return the sum."""
        return self.add(key, 1).value

    def decr(self, key: bytes) -> int:
        """Subtract one, as `incr` adds one."""
        return self.add(key, -1).value

    def add(self, key: bytes, delta: int, *, ttl_ms: int | None = None) -> StoreSum:
        """Add `delta` to the decimal integer in a key, and keep the key's time to live.

        An absent key counts as 0. If the key has no time to live, it gets `ttl_ms`. Raises
        NotAnIntegerError, also for a number with leading zeros or a plus sign, and
        IntegerOverflowError; nothing is changed then.
        """
        result = cast("Sum", self._write(add_command(key, delta, ttl_ms)))
        return StoreSum(result.value, result.ttl_ms)

    def expire(self, key: bytes, ttl_ms: int) -> bool:
        """Set the time to live of a key; 0 deletes the key. False if there is no such key."""
        check_bytes(key)
        check_number("ttl_ms", ttl_ms)
        return self._write(Expire(key, ttl_ms)) is True

    def persist(self, key: bytes) -> bool:
        """Remove the time to live of a key; False if it had none or is not there."""
        check_bytes(key)
        return self._write(Persist(key)) is True

    def rename(self, source: bytes, destination: bytes) -> bool:
        """Move value and time to live to another key; False if there is no source.

        An existing `destination` is overwritten.
        """
        check_bytes(source, destination)
        return self._write(Rename(source, destination)) is True

    def clear(self) -> None:
        """Remove all keys."""
        self._write(Clear())

    def batch(self) -> StoreBatch:
        """Collect writes, and carry out all of them at the end of the `with` block, or none.

        Nothing is written if the block raises, if a `check` of the batch fails, or if a counter is
        no number or would overflow. Afterwards `results` of the batch holds an answer for each
        write. A write to the store itself within the block is carried out at once, so before those
        of the batch.
        """
        self._check_open()
        return StoreBatch(self._lock, self._apply_batch)

    # As a whole

    def snapshot(self) -> SnapshotMeta:
        """Write a snapshot, so that the next `open` is quick and the log can be shortened.

        Other threads may read and write meanwhile. Afterwards, old log files and snapshots are
        removed as the `retention` of `open` says. The result describes the new snapshot, or the
        previous one if nothing was written since.
        """
        return self._copies.snapshot()

    def backup(self, path: Path | str) -> None:
        """Write all unexpired keys to a JSON file.

        Its checksum goes into a *sidecar*, the file `NAME.manifest.json` beside it. The backup is
        not encrypted, and a Vaylix server can restore it, too. A key that is not UTF-8 raises
        BackupEncodingError. Other threads may read and write meanwhile.

        Raises subclasses of BackupError, among them:

        - BackupPathError for a path in a data directory, except in its folder `backups`;
        - BackupNameError for a name that ends in `.manifest.json`, as that of a sidecar does;
        - ForeignBackupError if the file exists, and is not an earlier backup of this store.

        Only the sidecar says which store has written a backup. So if `path` holds a backup without
        a sidecar, that backup is replaced, even if it came from another store.
        """
        self._copies.backup(local_path(path, "path"))

    def restore_backup(self, path: Path | str) -> int:
        """Replace all keys by the unexpired ones of a file from `backup`; return how many.

        The restore is atomic, also in a crash. If `NAME.manifest.json` lies beside the file, the
        file must match the checksum recorded there. Raises subclasses of BackupError, and
        EntryTooLargeError.
        """
        self._check_open()
        count = self._copies.restore(local_path(path, "path"))
        if self._compaction is not None:
            self._compaction.after_write()
        return count

    @staticmethod
    def restore_to_point(
        source: Path | str,
        target: Path | str,
        *,
        sequence: int | None = None,
        timestamp_ms: int | None = None,
        key_provider: KeyProvider | None = None,
        target_key_provider: KeyProvider | None = None,
        archive_directory: Path | str | None = None,
        strict: bool = True,
    ) -> int:
        """Create the store `target` with the data that the closed store `source` once held.

        Give either `sequence`, an earlier value of `Store.sequence`, or `timestamp_ms`, a Unix
        time. The result is the sequence that was restored. The source is not changed; the target is
        an independent store with its own log.

        Without `target_key_provider`, the target is wrapped with the key of the source. If that key
        is a file in the source, as by default, the target gets a `storage.key` of its own.

        Raises RestorePointError for a point that the kept snapshots and log do not cover, and other
        subclasses of StorageError. A source that ends before `timestamp_ms` may be an old copy, so
        it does not cover that time; `strict=False` then restores all that it has.
        """
        from vaylix_storage.offline import internal, pitr  # noqa: PLC0415 - slow to import

        for name, number in (("sequence", sequence), ("timestamp_ms", timestamp_ms)):
            if number is not None:
                check_number(name, number)
        archive = None if archive_directory is None else local_path(archive_directory, "archive")
        source, target = local_path(source, "source"), local_path(target, "target")
        vfs, now_ms = RealVfs(), system_clock_ms()
        key = key_provider or FileKeyProvider(source / KEY_NAME, vfs=vfs)
        if not isinstance(key, FileKeyProvider) or internal.inherited_key_file(
            key.path, target, vfs
        ):
            target_key_provider = target_key_provider or key
        epilogue = partial(recovery_epilogue, now_ms=now_ms)
        return pitr.restore(
            source,
            target,
            pitr.Point(sequence, timestamp_ms),
            vfs=vfs,
            provider=key,
            target_provider=lambda path: (
                target_key_provider or FileKeyProvider(path / KEY_NAME, vfs=vfs)
            ),
            options=pitr.RestoreOptions(
                now_ms=now_ms, archive=archive, strict=strict, epilogue=epilogue
            ),
        ).sequence

    @property
    def sequence(self) -> int:
        """Number of the last entry of the log, to name this moment for `restore_to_point`."""
        self._check_open()
        return self._lock.run(lambda: self._core.last_index)

    @property
    def recovery(self) -> RecoveryReport:
        """What `open` has found in the log, such as an incomplete write after a crash."""
        return self._recovery

    def close(self) -> None:
        """Stop cleanly and let others open the directory. Closing twice is allowed.

        In a child made by a fork it only closes the files; the parent goes on.
        """
        if self._lock.is_inherited:
            self._core.engine.abandon()
            return
        self._copies.exclusively(self._close)

    def _close(self) -> None:
        try:
            if self._compaction is not None:
                self._compaction.before_close()
        finally:
            self._lock.run(self._core.close)

    def __enter__(self) -> Self:
        self._check_open()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __del__(self) -> None:
        # In a reference cycle, the finalizer of an owner may run later and still use the store.
        # An object that is created now is freed only after all those finalizers.
        if self._is_released_when_dropped and not sys.is_finalizing():
            self._release = _Release(self._core.engine, self._lock)

    def _scan(self, pattern: bytes | None, count: int) -> Iterator[bytes]:
        core, glob = self._core, None if pattern is None else Glob(pattern)
        initial = self._lock.run(core.begin_scan)

        def next_page() -> list[bytes]:
            return initial.next_page(core.keyspace.table, glob, max(count, 1), core.read_time())

        while not initial.has_ended:
            yield from self._lock.run(next_page)

    def __reduce__(self) -> NoReturn:
        """Refuse to be copied or pickled, as another object would write to the same files."""
        raise TypeError("a store cannot be copied or pickled; pass the path, and open it there")

    def _check_open(self) -> None:
        """Raise what a call would raise here and now."""
        self._lock.run(self._core.begin_call)

    def _write(self, command: Command, guards: tuple[RevisionGuard, ...] = ()) -> Result:
        """Log and apply one command, if the guards hold; a conflict does not reach the log."""

        def write() -> list[Result]:
            now_ms = self._core.write_time()
            if guards:
                check_guards(self._core.keyspace, guards, now_ms)
            return self._core.log_and_apply([[command]], now_ms)

        (result,) = self._lock.run(write)
        if self._compaction is not None:
            self._compaction.after_write()
        if isinstance(result, CommandFailure):
            raise failure_of(result)
        return result

    def _apply_batch(
        self, guards: tuple[RevisionGuard, ...], commands: tuple[SimpleCommand, ...]
    ) -> tuple[SimpleResult, ...]:
        """Log and apply the commands of a batch."""
        if not commands:
            core = self._core
            self._lock.run(lambda: check_guards(core.keyspace, guards, core.read_time()))
            return ()
        result = cast("ExecResult", self._write(Exec(commands), guards))
        return result.results


def _when_unlocked(open_engine: Callable[[], Engine], timeout_ms: int) -> Engine:
    """Poll, since `flock` has no timeout."""
    deadline = time.monotonic() + timeout_ms / 1000
    while True:
        try:
            return open_engine()
        except DirectoryLockedError as error:
            if time.monotonic() >= deadline:
                error.remedy = f"{error.remedy}; to wait, set lock_timeout_ms above {timeout_ms}"
                raise
        time.sleep(_LOCK_POLL_SECONDS)


class _Release:
    """Closes the files of a dropped store, as the end of its process would; no write is lost."""

    def __init__(self, engine: Engine, lock: CallLock) -> None:
        self._engine, self._lock = engine, lock

    def __del__(self) -> None:
        engine = self._engine
        was_open = not engine.log._is_closed  # noqa: SLF001
        engine.abandon()
        if was_open and not self._lock.is_inherited:
            warnings.warn(f"unclosed store {engine.directory.path}", ResourceWarning, stacklevel=2)
