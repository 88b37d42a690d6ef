"""The time from the start of a process to its first reply. The page cache is not emptied.

history  a server and an only voter with retained log, beside copies without it
keys     many keys, after a stop and after a kill just before the next snapshot, beside Valkey
slowest  few keys, killed after single writes just before a snapshot; a full audit file
files    a year's number of segments, archive files, dumps and audit files; also SAVE and HEALTH
"""

from __future__ import annotations

import argparse
import os
import shutil
import socket
import statistics
import time
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING, NamedTuple

import msgspec
from _load import (
    Target,
    cpu_seconds_of,
    find_redis,
    free_port,
    put_load,
    running,
    start_redis,
    start_server,
    workplace,
)

from vaylix_audit import AuditLog, HmacSigner, checkpoints_path, verify_file
from vaylix_audit._checkpoints import encode_checkpoint, sign_checkpoint
from vaylix_client import blocking
from vaylix_server.audit.key import KEY_NAME, signing_key
from vaylix_storage import Batch, BatchKind, Engine, EngineOptions, HardState
from vaylix_storage.commands import Set

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    from vaylix_audit import AuditEvent

MIB = 1024 * 1024
SEGMENT_BYTES = 64 * MIB
# Ten writes a second fill 128 segments in a month. A snapshot follows every fourth.
YEAR_SEGMENTS = 12 * 128
YEAR_HOURS = 365 * 24
# At two logins a second.
YEAR_AUDIT_FILES = 120
# Just below the number that causes an interim snapshot, with default settings.
INTERIM_BATCHES = 32_500
KEEP_ALL = "--wal-retain-segments=100000"


class Started(NamedTuple):
    client: blocking.Client
    target: Target
    seconds: float
    cpu_seconds: float


@contextmanager
def server(directory: Path, *flags: str, kill: bool = False) -> Iterator[Started]:
    began = time.perf_counter()
    process, target = start_server(directory, *flags)
    url = f"vaylix://vaylix:vaylix@127.0.0.1:{target.port}"
    with running((process, target)) as target, blocking.connect(url) as client:
        while client.health()["ready"] != "true":
            time.sleep(0.005)
        client.get("key")
        yield Started(client, target, time.perf_counter() - began, cpu_seconds_of(process.pid))
        client.close()
        if not kill:
            process.terminate()
            process.communicate()


def cpu_ms(started: Started, work: Callable[[], object], count: int) -> float:
    before = cpu_seconds_of(started.target.pid)
    for _ in range(count):
        work()
    return (cpu_seconds_of(started.target.pid) - before) * 1000 / count


# Old directories are made by the storage library, which is far quicker than a client.


def open_engine(directory: Path, archive: Path | None = None) -> closing[Engine]:
    options = EngineOptions(archive_directory=archive)
    return closing(Engine.open(directory / "data", options=options, now_ms=time.time_ns() // 10**6))


def append_writes(engine: Engine, log_bytes: int, value_bytes: int, count_max: int = 2**62) -> None:
    """Append SETs of one key, each in a frame of its own."""
    log = engine.log
    first = next(batch for batch in log.read(1) if batch.kind == BatchKind.KEYSPACE)
    # The user of a client's write precedes its commands.
    *user, _ = msgspec.msgpack.decode(first.payload)
    payload = msgspec.msgpack.encode([*user, [Set(b"key", bytes(value_bytes))]])
    state, now_ms = log.hard_state, time.time_ns() // 10**6

    def append() -> None:
        batch = Batch.create(
            first_index=log.last_index + 1,
            count=1,
            term=state.term,
            kind=BatchKind.KEYSPACE,
            timestamp_ms=now_ms,
            payload=payload,
        )
        log.append([batch])

    before = log.size_bytes
    append()
    for _ in range(min(log_bytes // (log.size_bytes - before), count_max) - 1):
        append()
    log.append([], HardState(state.term, state.vote, log.last_index if state.term else 0))


def repeat_snapshot(engine: Engine) -> None:
    """Commit the state of the current snapshot again, at the end of the log."""
    reader = engine.open_snapshot()
    assert reader is not None
    with closing(reader):
        chunks = list(reader.chunks())
        writer = engine.create_snapshot(
            msgspec.structs.replace(reader.meta, index=engine.log.last_index)
        )
        for section in reader.sections:
            writer.begin_section(section.name)
            for number, plain in enumerate(data for name, data in chunks if name == section.name):
                writer.add(plain, 0 if number else section.item_count)
    engine.commit_snapshot(writer.finish())


def only_voter() -> tuple[str, ...]:
    address = f"--replication-advertise-addr=127.0.0.1:{free_port()}"
    return "--node-id=a", "--replication-role=leader", address


def slowest(directory: Path, _: Path, options: argparse.Namespace) -> None:
    def show(name: str, path: Path, *flags: str, rounds: int = options.rounds) -> None:
        runs = []
        for _ in range(rounds):
            with server(path, *flags, kill=True) as started:
                assert started.client.exists("key")
                runs.append(started.cpu_seconds)
        print(f"| {name} | {statistics.median(runs):.2f} |", flush=True)

    def begin(name: str, *flags: str, kill: bool = True) -> Path:
        with server(directory / name, *flags, kill=kill) as started:
            started.client.set("key", "value")
        return directory / name

    print("| start after a kill | CPU s |\n| --- | --- |")
    show("new server", audited := begin("audited", kill=False))
    add_audit_files(audited, options.audit_mib * MIB)
    (audited / "data" / "audit.log.digest").unlink(missing_ok=True)
    show(f"{options.audit_mib} MiB of audit log, without its digest", audited, rounds=1)
    show("the same, with it", audited)
    shutil.rmtree(audited)
    for name, flags in (("standalone", ()), ("only voter", only_voter())):
        path = begin(name, *flags)
        with open_engine(path) as engine:
            append_writes(engine, max(options.log_mib - 8, 8) * MIB, 64)
        with server(path, *flags, kill=True) as started:
            print(f"| {name}, without interim snapshots | {started.cpu_seconds:.2f} |")
            while not (path / "data" / "snapshot.bin").exists():
                time.sleep(0.05)
        with open_engine(path) as engine:
            append_writes(engine, options.log_mib * MIB, 64, count_max=INTERIM_BATCHES)
        show(f"{name}, just before an interim snapshot", path, *flags)


def history(directory: Path, _: Path, options: argparse.Namespace) -> None:
    old, young = directory / "old", directory / "young"
    with server(old) as started:
        started.client.set("key", "value")
        started.client.save()
    # Only the newest segment can matter to a start, so it alone gets the costly small frames.
    newest_bytes = min(options.history_mib * MIB, SEGMENT_BYTES - MIB)
    with open_engine(old) as engine:
        append_writes(engine, options.history_mib * MIB - newest_bytes, MIB)
        repeat_snapshot(engine)
    print("| | history MiB | start s | without s | ratio | of CPU time | replay s/MiB |")
    print("| --- " * 7 + "|")
    for name, flags in (("standalone", (KEEP_ALL,)), ("member", (KEEP_ALL, *only_voter()))):
        with server(old, *flags) as started:
            started.client.save()
        with open_engine(old) as engine:
            append_writes(engine, newest_bytes, 64)
            size_bytes = engine.log.size_bytes
        with server(old, *flags) as replayed:
            replayed.client.save()
        shutil.copytree(old, young, symlinks=True, ignore=shutil.ignore_patterns("[0-9]*.wal"))
        runs: dict[Path, list[Started]] = {old: [], young: []}
        for path in [old, young] * options.rounds:
            with server(path, *flags) as started:
                assert started.client.exists("key")
                runs[path].append(started)
        wall = [statistics.median(run.seconds for run in each) for each in runs.values()]
        cpu = [statistics.median(run.cpu_seconds for run in each) for each in runs.values()]
        replay = (replayed.cpu_seconds - cpu[0]) * MIB / newest_bytes
        print(
            f"| {name} | {size_bytes // MIB} | {wall[0]:.2f} | {wall[1]:.2f} "
            f"| {wall[0] / wall[1]:.2f} | {cpu[0] / cpu[1]:.2f} | {replay:.3f} |"
        )
        shutil.rmtree(young)


def keys(directory: Path, binary: Path, options: argparse.Namespace) -> None:
    print("| keys | after a | Vaylix s | CPU s | Valkey s | CPU s |\n" + "| --- " * 6 + "|")
    for count in options.keys:
        ours = restart_vaylix(directory / f"vaylix-{count}", binary, count, options.log_mib * MIB)
        theirs = restart_valkey(directory / f"valkey-{count}", binary, count)
        for end, our, their in zip(("stop", "kill"), list(ours), list(theirs), strict=True):
            print(f"| {count} | {end} |", *(f"{seconds:.2f} |" for seconds in (*our, *their)))


def restart_vaylix(
    directory: Path, binary: Path, count: int, log_bytes: int
) -> Iterator[tuple[float, float]]:
    flags = ("--snapshot-wal-bytes=0", "--wal-retain-segments=0")
    with server(directory, *flags) as started:
        put_load(binary, started.target, (50, 64), "fill", keys=count, seconds=0)
    with server(directory, *flags, kill=True) as started:
        yield started.seconds, started.cpu_seconds
        while int(started.client.info()["persistence.wal_size_bytes"]) < log_bytes:
            put_load(binary, started.target, (8, 128), "set", keys=count, seconds=0.2)
    with server(directory, *flags, kill=True) as started:
        assert started.client.dbsize() == count
        yield started.seconds, started.cpu_seconds


def restart_valkey(directory: Path, binary: Path, count: int) -> Iterator[tuple[float, float]]:
    """Its best case follows a rewrite. The next is due when the AOF has doubled, and has 64 MiB."""

    def ask(command: str) -> str:
        with socket.create_connection((target.host, int(target.port))) as connection:
            connection.sendall(f"{command}\r\nQUIT\r\n".encode())
            return connection.makefile().read()

    def info(name: str) -> int:
        return int(ask("INFO persistence").partition(f"\n{name}:")[2].split()[0])

    for step in ("fill", "overwrite", "end"):
        began = time.perf_counter()
        with running(start_redis(directory, find_redis())) as target:
            while info("loading"):
                time.sleep(0.005)
            ask("CONFIG SET auto-aof-rewrite-percentage 0")
            if step == "fill":
                put_load(binary, target, (50, 64), "fill", keys=count, seconds=0)
                ask("BGREWRITEAOF")
                while info("aof_rewrite_in_progress"):
                    time.sleep(0.05)
                continue
            yield time.perf_counter() - began, cpu_seconds_of(target.pid)
            due_bytes = max(2 * info("aof_base_size"), 64 * MIB)
            while step == "overwrite" and info("aof_current_size") < due_bytes:
                put_load(binary, target, (8, 128), "set", keys=count, seconds=0.1)


def add_segments(directory: Path, archive: Path | None = None) -> None:
    with open_engine(directory, archive) as engine:
        for number in range(1, YEAR_SEGMENTS + 1):
            append_writes(engine, 0, 64)
            engine.log.rotate()
            if number == YEAR_SEGMENTS or (archive and number % 4 == 0):
                repeat_snapshot(engine)
        if archive:
            engine.apply_retention(None, now_ms=0)


def add_dumps(directory: Path) -> None:
    for path in list((directory / "data" / "backups").iterdir()):
        for number in range(YEAR_HOURS):
            os.link(path, path.with_name(f"{number}-{path.name}"))


def add_audit_files(directory: Path, size_bytes: int) -> None:
    """Repeat the first login, with a checkpoint after each, as one login a second leaves them."""
    path = directory / "data" / "audit.log"
    signer = HmacSigner(signing_key(path.with_name(KEY_NAME)))
    events: list[AuditEvent] = []
    verify_file(path, on_record=lambda record, _: events.append(record.event))
    login = [
        event for event in events if event.opcode == "AUTH" and event.event_type != "slow_command"
    ]
    assert login, "the server has not written its first login"
    lines = []
    with AuditLog.open(path, signer=signer) as log:
        for _ in range(YEAR_AUDIT_FILES):
            log.append(login)
            log.rotate()
        lines.append(encode_checkpoint(log.last_checkpoint))
        while log.head.size_bytes < size_bytes:
            log.append(login)
            lines.append(encode_checkpoint(sign_checkpoint(log.head, 0, signer)))
    checkpoints_path(path).write_bytes(b"".join(lines))


def files(directory: Path, _: Path, _options: argparse.Namespace) -> None:
    kinds: dict[str, Callable[[Path], None]] = {
        "none": lambda _: None,
        f"{YEAR_SEGMENTS} segments": add_segments,
        "the same, archived, with their snapshots": lambda path: add_segments(
            path, path / "archive"
        ),
        f"{YEAR_HOURS} dumps": add_dumps,
        f"{YEAR_AUDIT_FILES} rotated audit files": lambda path: add_audit_files(path, 0),
    }
    print("| old files | start s | CPU s | SAVE, CPU ms | HEALTH, CPU ms | idle, CPU ms/s |")
    print("| --- " * 6 + "|")
    for number, (name, add) in enumerate(kinds.items()):
        path = directory / str(number)
        flags = (
            KEEP_ALL,
            f"--http-bind=127.0.0.1:{free_port()}",
            "--wal-retain-seconds=400d",
            f"--wal-archive-dir={path / 'archive'}",
            "--wal-archive-retain-seconds=400d",
        )
        with server(path, *flags) as started:
            started.client.set("key", "value")
            started.client.backup_to("dump.json")
            started.client.save()
        add(path)
        with server(path, *flags, kill=True) as started:
            client = started.client
            client.set("key", "value")
            costs = [
                cpu_ms(started, client.save, 1),
                cpu_ms(started, client.health, 100),
                cpu_ms(started, lambda: time.sleep(1), 1),
            ]
        figures = (started.seconds, started.cpu_seconds, *costs)
        print(f"| {name} |", *(f"{figure:.2f} |" for figure in figures))


def main() -> None:
    parts = {part.__name__: part for part in (history, keys, slowest, files)}
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--only", choices=parts)
    parser.add_argument("--rounds", type=int, default=5, help="of `history` and `slowest`")
    parser.add_argument("--history-mib", type=int, default=8192)
    parser.add_argument("--keys", type=int, nargs="+", default=[1_000_000, 5_000_000])
    parser.add_argument("--log-mib", type=int, default=256, help="the log to replay after a kill")
    parser.add_argument("--audit-mib", type=int, default=255)
    options = parser.parse_args()
    for name in [options.only] if options.only else parts:
        with workplace() as (directory, binary):
            parts[name](directory, binary, options)


if __name__ == "__main__":
    main()
