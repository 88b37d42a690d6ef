"""`AWS_*` variables from which the library can build no request."""

import pytest

from vaylix_s3 import vaylix_backup_stores


@pytest.mark.parametrize("name", ["AWS_ACCESS_KEY_ID", "AWS_SESSION_TOKEN", "AWS_REGION"])
def test_each_call_names_a_variable_with_a_line_break(monkeypatch, name):
    monkeypatch.setenv("AWS_ENDPOINT_URL", "https://127.0.0.1:1")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "key")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
    monkeypatch.setenv(name, "hunter2\n")
    store = vaylix_backup_stores()[0].open("s3://bucket/prefix")
    for call in (
        lambda: store.put("small", [b"x"]),
        lambda: store.put("large", [bytes(2**20)] * 6),
        lambda: list(store.get("small")),
        lambda: list(store.list("")),
        lambda: store.has_file("small"),
        lambda: store.delete("small"),
    ):
        with pytest.raises(OSError, match=f"line break or control character from {name}") as raised:
            call()
        assert "hunter2" not in str(raised.value)
