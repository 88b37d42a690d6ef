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
