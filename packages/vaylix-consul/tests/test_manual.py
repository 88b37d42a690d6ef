"""The examples of the manual print what their comments say."""

import re
import subprocess
from pathlib import Path

import pytest

from support.http_port import (
    LISTEN,
)
from support.resp_process import program
from vaylix_server.testing import (
    ServerProcess,
)

ROOT = Path(__file__).resolve().parents[3]


@pytest.mark.medium
@pytest.mark.parametrize("page", ["README.md", "docs/guide/http.md"])
def test_the_examples_with_curl_print_what_they_promise(tmp_path, page):
    program("curl")
    blocks = re.findall(r"```sh\n((?:curl|api).*?)```", (ROOT / page).read_text("utf-8"), re.DOTALL)
    script = "".join(block for block in blocks if ":8500" in block or block.startswith("api"))
    promised = re.findall(r" # (\w+)$", script, re.MULTILINE)
    assert len(promised) >= 3
    with ServerProcess(tmp_path / "data", f"--listen={LISTEN}") as server:
        script = script.replace(":8500", f":{server.address_of('consul')[1]}")
        printed = subprocess.check_output(["sh", "-ec", script], text=True, timeout=120)
    assert printed == "".join(promised)
