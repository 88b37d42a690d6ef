"""Changes of the configuration and of the keys, which need a restart."""

from simulation.actions.registry import action, skip_unless
from simulation.node import tool
from simulation.restores import archive_flags

_RETENTION = {
    "wal-retain-segments": (0, 2, 128),
    "wal-retain-bytes": (100_000, 10_000_000),
    "snapshot-retain": (1, 2, 7),
    "snapshot-retain-seconds": (10, 3600),
}


@action(weight=1, needs_cluster=True)
async def change_ack_mode(site, _node):
    modes = [mode for mode in ("local", "majority", "all") if mode != site.flags["write-ack-mode"]]
    await _reconfigure(site, {"write-ack-mode": site.draw.choice(modes)})


@action(weight=1)
async def change_retention(site, _node):
    flag = site.draw.choice([*_RETENTION])
    await _reconfigure(site, {flag: site.draw.choice(_RETENTION[flag])})


@action()
async def activate_state_machine_version(site, _node):
    skip_unless(site.flags.pop("state-machine-version-max", None))
    await site.restart_one_by_one()


@action(weight=1.5, needs_leader=False)
async def rotate_storage_key(site, node):
    await site.stop(node)
    directory = ("--data-dir", node.directory, *node.key_flags)
    tool("keys", "rotate", *directory, *(archive_flags(site) or ["--no-wal-archive"]))
    tool("keys", "status", *directory)
    await site.start(node)


@action(weight=1.5, needs_leader=False)
async def replace_wrapping_key(site, node):
    """Move the key out of the directory, or replace it there."""
    await site.stop(node)
    key_file = node.flags.get("key-file") or site.new_path("storage.key")
    flags = node.key_flags or ["--new-key-file", key_file]
    tool("keys", "rewrap", "--data-dir", node.directory, *flags)
    node.flags["key-file"] = key_file
    await site.start(node)


@action(weight=1, needs_leader=False)
async def examine_directory(site, node):
    """After a kill, a directory needs no repair."""
    site.kill(node)
    for command in ("verify", "repair", "dump"):
        tool("storage", command, "--data-dir", node.directory, *node.key_flags)
    await site.start(node)


async def _reconfigure(site, flags):
    site.flags |= flags
    await site.restart_one_by_one()
