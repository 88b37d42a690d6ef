"""The number of test workers fits the cores and the memory that a container allows."""

import os

import pytest
from machine import WORKERS_MAX, workers

GIB = 1 << 30
VERSION_1 = "4:memory:/docker/1\n2:cpu,cpuacct:/docker/1\n1:name=systemd:/\n0::/\n"


@pytest.fixture
def host(monkeypatch):
    def imitate(cores, usable_cores, gib):
        monkeypatch.setattr(os, "cpu_count", lambda: cores)
        monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(usable_cores), raising=False)
        monkeypatch.setattr(os, "sysconf", {"SC_PHYS_PAGES": gib, "SC_PAGE_SIZE": GIB}.get)

    return imitate


@pytest.mark.parametrize(
    ("cores", "usable_cores", "gib", "expected"),
    [(2, 2, 24, 4), (64, 3, 256, 5), (64, 64, 4, 5), (64, 64, 256, WORKERS_MAX), (None, 1, 0, 1)],
)
def test_the_workers_fit_the_host(host, tmp_path, cores, usable_cores, gib, expected):
    host(cores, usable_cores, gib)
    assert workers(waiting=2, root=tmp_path) == expected


@pytest.mark.parametrize(
    ("groups", "files", "expected"),
    [
        ("0::/\n", {"cpu.max": "max 100000", "memory.max": "max"}, WORKERS_MAX),
        ("0::/\n", {"cpu.max": "150000 100000"}, 4),
        ("0::/\n", {"memory.max": 2 * GIB}, 2),
        ("0::/pod/app\n", {"pod/memory.high": 3 * GIB, "pod/app/memory.max": "max"}, 4),
        (VERSION_1, {"cpu/cpu.cfs_quota_us": -1, "cpu/cpu.cfs_period_us": 100000}, WORKERS_MAX),
        (VERSION_1, {"cpu/cpu.cfs_quota_us": 100000, "cpu/cpu.cfs_period_us": 100000}, 3),
        (VERSION_1, {"memory/docker/1/memory.limit_in_bytes": 2 * GIB}, 2),
    ],
)
def test_the_workers_fit_a_container_on_a_large_host(host, tmp_path, groups, files, expected):
    host(64, 64, 256)
    contents = {f"sys/fs/cgroup/{name}": f"{text}\n" for name, text in files.items()}
    for name, text in (contents | {"proc/self/cgroup": groups}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert workers(waiting=2, root=tmp_path) == expected
