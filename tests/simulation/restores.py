"""What the manual promises about backups and directories: the tools give the right data."""

import re
from math import inf
from pathlib import Path

from simulation import audit_records
from simulation.node import tool, try_tool
from simulation.rules import require
from simulation.site import BACKUP_FLAGS
from simulation.timeouts import timeouts
from simulation.world.loop import unix_time
from simulation.world.syslog import receiver
from vaylix_storage import RealVfs
from vaylix_storage._vfs import create_file_durably


async def check_stopped_site(site):
    """No write has followed the last checkpoint, and the nodes have stopped cleanly."""
    audit_records.check_stopped()
    audit_logs_are_whole(site)
    for node in site.nodes.values():
        tool("storage", "verify", "--data-dir", node.directory, *node.key_flags)
        log_reaches_its_window(site, node)
    await pitr_gives_a_checkpoint(site, site.draw.choice([*site.nodes.values()]))
    tool("backup", "verify", *site.verify_flags)
    target = site.new_path("restored")
    tool("backup", "restore", *site.backup_flags, "--target-dir", target)
    await directory_has(site, target, site.checkpoints[-1], "backup restore")
    if earlier := checkpoints_in_backup(site, unix_time() - timeouts.upload_seconds):
        checkpoint = site.draw.choice(earlier)
        if target := restore_to_time(site, checkpoint):
            await directory_has(site, target, checkpoint, "backup restore --to-time")
        if all(any(node.directory.glob("wal/1-*.wal")) for node in site.nodes.values()):
            backup_has_no_gap(site, earlier[0])


def backup_has_no_gap(site, checkpoint):
    """The logs have kept all entries since the checkpoint, so an undo can go back to it."""
    period = "--deleted-since", checkpoint.log_time, "--no-strict"
    result = try_tool("backup", "export", *site.backup_flags, *period)
    require(result.exit_code == 0, "a restart leaves no gap in the backup", result.stderr)


async def restore_keeps_writes_beside_a_copy(site, checkpoint):
    """The source has acknowledged and uploaded a checkpoint after the first upload of a copy."""
    target = site.new_path("restored")
    result = try_tool("backup", "restore", *BACKUP_FLAGS, "--target-dir", target)
    if result.exit_code == 0:
        await directory_has(site, target, checkpoint, "a restore beside a copy")
    else:
        is_explained = "--database" in result.stderr and result.stderr.count("  nodes: ") > 1
        require(is_explained, "a restore that asks lists the databases", result.stderr)


def audit_logs_are_whole(site):
    Path("syslog").write_text("".join(f"{each}\n" for each in receiver.messages), encoding="utf-8")
    tool("audit", "verify", "syslog")
    received = {each[each.index("{") :] for each in receiver.messages}
    for node in site.nodes.values():
        tool("audit", "verify", "--data-dir", node.directory)
        lines = (node.directory / "audit.log").read_text(encoding="utf-8").splitlines()
        require(received.issuperset(lines), "the audit sink gets each record", node)


def checkpoints_in_backup(site, until):
    """Return those that stay in the window for the few seconds that a restore needs."""
    since = unix_time() - int(site.flags["backup-window-seconds"]) + 5
    return [each for each in site.checkpoints if since < each.time <= until]


def restore_to_time(site, checkpoint):
    """Return the restored directory, or None if an outage has put the time out of reach."""
    target = site.new_path("restored")
    words = ("backup", "restore", *site.backup_flags, "--target-dir", target)
    result = try_tool(*words, "--to-time", checkpoint.log_time)
    if result.exit_code == 0:
        return target
    had_outage = site.had_outage(checkpoint.time, timeouts.upload_seconds)
    rule = "the backup can restore each time of its window"
    require(had_outage and "ENG-012" in result.stderr, rule, result.stderr)
    return None


def archive_flags(site):
    archive = site.flags.get("wal-archive-dir")
    return ["--wal-archive-dir", archive] if archive else []


def pitr_window(site, directory, key_flags):
    """Return the first and the last entry that `pitr restore` can reach."""
    report = tool("pitr", "inspect", "--data-dir", directory, *key_flags, *archive_flags(site))
    fields = dict(re.findall(r"(\w+)=(\S+)", report))
    return int(fields["earliest_sequence"]), int(fields["latest_sequence"])


def earliest_entries(site):
    """Return the first entry that `pitr restore` can reach on each running node."""
    found = {}
    for node in site.running:
        copy = site.new_path("copy")
        tool("storage", "copy", "--data-dir", node.directory, *node.key_flags, "--target-dir", copy)
        found[node], _ = pitr_window(site, copy, node.key_flags)
    return found


def restarts_keep_history(site):
    """Return whether the settings let neither time nor a stop ask for a regular snapshot."""
    flags = {name: str(value) for name, value in site.flags.items()}
    drops_history = flags.get("snapshot-retain") == "1" or "wal-archive-retain-seconds" in flags
    is_enforced = drops_history and flags.get("wal-retain-segments") == "0"
    return not is_enforced and "snapshot-interval-seconds" not in flags


def age_limit(site):
    """Return the age in seconds from which the settings let a stop remove history."""
    names = ("wal-retain-seconds", "snapshot-retain-seconds", "wal-archive-retain-seconds")
    return min(float(site.flags.get(name, inf)) for name in names)


def pitr_restore(site, directory, key_flags, *point):
    """Return the restored directory, which has its own key file."""
    target = site.new_path("restored")
    flags = ("--source-dir", directory, "--target-dir", target, *key_flags, *archive_flags(site))
    tool("pitr", "restore", *flags, *point)
    if key_flags:
        # The target has inherited the source's key, but the new node is started without that flag.
        create_file_durably(RealVfs(), target / "storage.key", Path(key_flags[1]).read_bytes())
    return target


def log_reaches_its_window(site, node):
    """The last two checkpoints follow all faults, so the node has had their entries in its log."""
    checkpoint = site.checkpoints[-2]
    is_limited = int(site.flags.get("wal-retain-segments", 128)) < 128
    is_limited |= "wal-retain-bytes" in site.flags
    is_in_window = unix_time() - checkpoint.time < float(site.flags.get("wal-retain-seconds", inf))
    oldest = min(int(path.stem) for path in node.directory.glob("snapshots/*.snapshot"))
    if is_in_window and not is_limited and oldest <= checkpoint.index:
        earliest, _ = pitr_window(site, node.directory, node.key_flags)
        rule = "pitr reaches each time of the window, back to the oldest kept snapshot"
        require(earliest <= checkpoint.index, rule, node, earliest, "after", checkpoint.index)


async def pitr_gives_a_checkpoint(site, node):
    earliest, latest = pitr_window(site, node.directory, node.key_flags)
    reachable = [each for each in site.checkpoints if each.index >= earliest]
    checkpoint, point = site.checkpoints[-1], ("--to-sequence", latest)
    if reachable:
        checkpoint = site.draw.choice(reachable)
        # A log need not cover the time of a checkpoint after which nothing was written.
        by_time = "--to-time", checkpoint.log_time, "--no-strict"
        points = ("--to-sequence", checkpoint.index), by_time
        point = site.draw.choice(points)
    target = pitr_restore(site, node.directory, node.key_flags, *point)
    await directory_has(site, target, checkpoint, "pitr restore")


async def directory_has(site, directory, checkpoint, source):
    """Look at a directory with a server that uploads nothing."""
    node = site.new_node("restored")
    node.directory = directory
    # The default password replaces no stored one.
    segment_bytes = site.flags["wal-segment-size-bytes"]
    await node.start({"wal-segment-size-bytes": segment_bytes, "password": "vaylix"})
    found = await node.contents()
    node.kill()
    # A standalone server adds its default administrator if that was renamed.
    found.users.pop("vaylix", None)
    users = {name: roles for name, roles in checkpoint.contents.users.items() if name != "vaylix"}
    same_contents(found, checkpoint.contents._replace(users=users), source)


def same_contents(found, expected, source):
    for part, own, right in zip(found._fields, found, expected, strict=True):
        wrong = sorted(key for key in own.keys() | right.keys() if own.get(key) != right.get(key))
        examples = [(key, str(own.get(key))[:40], str(right.get(key))[:40]) for key in wrong[:3]]
        require(not wrong, f"{source} gives the right {part}", len(wrong), "differ:", examples)
