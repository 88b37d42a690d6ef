"""Records a release with its own code and locked dependencies; see README.md."""

import argparse
import io
import shutil
import subprocess
import tarfile
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
PARTS = (
    *("snapshot_and_log", "log_only", "stopped", "cluster"),
    *("postgres", "cockroach", "export", "store", "nodes"),
    *("ports", "backups", "continuous", "restored", "diverged"),
    *("postgres_shared", "cockroach_shared", "store_dict", "plugin_backend", "postgres_encrypted"),
    *("backfilled", "evicted", "audit_logs", "audited_keys", "restored_backend", "restored_short"),
)
# With only loopback, no node of CockroachDB can report to anybody.
ISOLATED = ("unshare", "--map-root-user", "--net", "sh", "-c", 'ip link set lo up && "$@"', "-")


def git(*arguments: str) -> bytes:
    return subprocess.check_output(["git", *arguments], cwd=HERE.parents[1])


def extract(archive: tarfile.TarFile, target: Path) -> None:
    """Unpack an archive of this repository, through the data filter from Python 3.11.4 on."""
    archive.extraction_filter = getattr(tarfile, "data_filter", None)
    archive.extractall(target)


def export(commit: str, target: Path, *paths: str) -> None:
    """Write the files of a commit of this repository to `target`."""
    with tarfile.open(fileobj=io.BytesIO(git("archive", commit, *paths))) as archive:
        extract(archive, target)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commit")
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS)
    arguments = parser.parse_args()
    commit = git("rev-parse", "--short=8", f"{arguments.commit}^{{commit}}").decode().strip()
    target = HERE / "releases" / commit
    if target.exists():
        parser.error(f"{target} exists, and a record is never made again")
    with tempfile.TemporaryDirectory() as scratch:
        checkout, record = Path(scratch, "checkout"), Path(scratch, "record")
        record.mkdir()
        export(commit, checkout)
        subprocess.run(["uv", "sync", "--frozen", "--all-packages"], cwd=checkout, check=True)
        python = checkout / ".venv/bin/python"
        write_data = [python, HERE / "write_data.py", record]
        if isolated := [part for part in arguments.only if part.startswith("cockroach")]:
            subprocess.run([*ISOLATED, *write_data, *isolated], check=True)
        if data := [part for part in arguments.only if part not in isolated]:
            subprocess.run([*write_data, *data], check=True)
        shutil.copytree(record, target)


if __name__ == "__main__":
    main()
