"""SIGHUP: every registered component is reloaded; one that fails keeps its old state."""

from vaylix_server.testing import serve_in_memory


async def test_each_component_is_reloaded_even_if_another_fails(tmp_path):
    def fail():
        raise OSError("no such file")

    async with serve_in_memory(tmp_path) as memory:
        memory.server.on_reload("list of guests", fail)
        memory.server.on_reload("words", lambda: "12 words")
        memory.server.reload()
        lines = [
            line for line in memory.output.getvalue().splitlines() if "[server.reload]" in line
        ]
    assert lines == [
        "[ERROR] [server.reload] list of guests: not changed: no such file",
        "[INFO] [server.reload] words: 12 words",
    ]
