"""The field `reason` of HEALTH."""

from vaylix_protocol import reasons


def test_a_reason_keeps_its_released_form_and_is_split_only_before_names():
    failed = reasons.describe(reasons.BACKUP_FAILED, "full; free space: 0")
    reason = reasons.join(["catching_up", None, failed, "log_failed"])
    assert reason == "catching_up; backup_failed: full; free space: 0; log_failed"
    assert reasons.split(reason) == {
        "catching_up": "catching_up",
        "backup_failed": failed,
        "log_failed": "log_failed",
    }


def test_a_healthy_node_has_no_problems():
    assert reasons.split("none") == reasons.split(reasons.join([])) == {}


def test_the_first_problem_may_be_a_bare_name():
    assert reasons.first("log_failed; disk_low: 1 MiB") == ("log_failed", "disk_low: 1 MiB")
    assert reasons.first("disk_low: free: 1 MiB") == ("disk_low", "free: 1 MiB")
    assert reasons.first("none") == ("", "")


def test_the_memory_use_keeps_its_released_form():
    low = reasons.describe(reasons.MEMORY_LOW, reasons.explain_memory(9, 10))
    assert low.startswith("memory_low: the process holds 9 of 10 bytes;")
