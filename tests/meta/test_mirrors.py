"""The sessions install the locked versions through the user's mirror, with the real uv and pip."""

import hashlib
import os
import shutil
import subprocess
import sys
import threading
import zipfile
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from mirrors import variables_for_pip, variables_for_uv

from vaylix_server.testing import free_ports

LOCKED = Path(__file__).resolve().parents[2] / "scripts" / "locked.py"
UV = os.environ.get("UV", "uv")
PROJECT = """
[project]
name = "project"
version = "1"
requires-python = ">=3.11"
dependencies = ["library"]
"""
LOCK = """
version = 1
requires-python = ">=3.11"

[[package]]
name = "library"
version = "1"
source = {{ registry = "{closed}" }}
wheels = [{{ url = "{closed}/library-1-py3-none-any.whl", hash = "sha256:{digest}" }}]

[[package]]
name = "project"
version = "1"
source = {{ virtual = "." }}
dependencies = [{{ name = "library" }}]
"""
UV_MIRROR = '[[index]]\nurl = "{mirror}"\ndefault = true\n'
PIP_MIRROR = "[global]\nindex-url = {mirror}\n"
OLD_MIRROR = "[global]\nindex-url = {closed}\n"

pytestmark = [
    pytest.mark.medium,
    pytest.mark.skipif(not shutil.which(UV), reason="uv is not installed"),
]


def write_wheel(folder, version, code=""):
    path = folder / f"library-{version}-py3-none-any.whl"
    with zipfile.ZipFile(path, "w") as wheel:
        wheel.writestr("library.py", code)
        for name, text in {
            "METADATA": f"Metadata-Version: 2.1\nName: library\nVersion: {version}\n",
            "WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
            "RECORD": "",
        }.items():
            wheel.writestr(f"library-{version}.dist-info/{name}", text)
    return path


class Machine:
    """A checkout whose lock names an index that cannot be reached, and a mirror of that index."""

    def __init__(self, root, port, monkeypatch):
        self.root, self._monkeypatch = root, monkeypatch
        self.wheels = root / "simple" / "library"
        self.wheels.mkdir(parents=True)
        digest = hashlib.sha256(write_wheel(self.wheels, 1).read_bytes()).hexdigest()
        write_wheel(self.wheels, 2)
        closed = f"http://127.0.0.1:{free_ports(1)[0]}"
        self.urls = {"mirror": f"http://127.0.0.1:{port}/simple", "closed": closed}
        (root / "pyproject.toml").write_text(PROJECT)
        (root / "uv.lock").write_text(LOCK.format(closed=closed, digest=digest))
        monkeypatch.chdir(root)
        # If uv ignores the mirror, it must fail rather than ask a real index.
        self.configure({"HTTPS_PROXY": closed, "UV_HTTP_RETRIES": "0", "UV_PYTHON": sys.executable})
        self.configure({"XDG_CONFIG_HOME": str(root), "UV_CACHE_DIR": str(root / "cache")})
        # An empty file replaces /etc/uv/uv.toml.
        self.configure({"XDG_CONFIG_DIRS": str(root / "etc"), "etc/uv/uv.toml": ""})

    def configure(self, settings):
        """Write the files and set the variables of a mapping."""
        for name, text in settings.items():
            if "/" in name:
                (self.root / name).parent.mkdir(parents=True, exist_ok=True)
                (self.root / name).write_text(text.format(**self.urls))
            else:
                self._monkeypatch.setenv(name, text.format(**self.urls))

    def install(self):
        """Return the names of the installed distributions."""
        environment, variables = self.root / "environment", os.environ | variables_for_uv()
        # The last step is that of the sessions, which must find nothing left to download.
        variables["UV_PROJECT_ENVIRONMENT"] = str(environment)
        steps = [(UV, "venv", "--clear", environment), (sys.executable, LOCKED, environment)]
        for command in (*steps, (UV, "sync", "--frozen")):
            subprocess.run(command, env=variables, check=True)
        return [path.stem for path in environment.glob("lib/*/site-packages/*.dist-info")]


@pytest.fixture
def machine(tmp_path, monkeypatch):
    if not list(Path(sys.base_prefix).glob("lib/python3*/*-packages/pip")):
        pytest.skip("this Python has no pip")
    handler = partial(SimpleHTTPRequestHandler, directory=tmp_path)
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        yield Machine(tmp_path, server.server_port, monkeypatch)
        server.shutdown()


@pytest.mark.parametrize(
    "settings",
    [
        {"uv/uv.toml": UV_MIRROR},
        {"uv/uv.toml": f'exclude-newer = "2020-01-01"\n{UV_MIRROR}'},
        {"UV_DEFAULT_INDEX": "{mirror}", "UV_EXCLUDE_NEWER": "7 days", "PIP_INDEX_URL": "{closed}"},
        {"uv/uv.toml": '[pip]\nindex-url = "{mirror}"', "UV_CONSTRAINT": "uv.lock"},
        {"pip/pip.conf": f"{PIP_MIRROR}quiet = 1\n"},
        {"pip/pip.conf": "[install]\nindex-url = {mirror}\n[global]\nindex-url = {closed}\n"},
        {"PIP_INDEX_URL": "{mirror}", "pip/pip.conf": "[install]\nindex-url = {closed}\n"},
        {"uv/uv.toml": UV_MIRROR, "pip/pip.conf": "[global]\nindex-url = {closed}\n"},
    ],
)
def test_the_locked_version_comes_from_the_mirror(machine, settings):
    machine.configure(settings)
    lock = (machine.root / "uv.lock").read_text()
    assert machine.install() == ["library-1"]
    assert (machine.root / "uv.lock").read_text() == lock


@pytest.mark.parametrize(
    "settings",
    [
        {"XDG_CONFIG_DIRS": "{root}/z", "z/pip/pip.conf": OLD_MIRROR, "pip/pip.conf": PIP_MIRROR},
        {"HOME": "{root}/z", "z/.pip/pip.conf": OLD_MIRROR, "pip/pip.conf": PIP_MIRROR},
        {"PIP_CONFIG_FILE": "a/pip.conf", "a/pip.conf": PIP_MIRROR, "etc/pip/pip.conf": OLD_MIRROR},
    ],
)
def test_of_two_files_uv_gets_the_one_that_pip_prefers_whatever_their_names(machine, settings):
    machine.urls["root"] = str(machine.root)
    machine.configure(settings)
    assert variables_for_uv()["UV_DEFAULT_INDEX"] == machine.urls["mirror"]


def test_a_warm_cache_needs_no_index(machine):
    machine.configure({"uv/uv.toml": UV_MIRROR})
    machine.install()
    shutil.rmtree(machine.wheels)
    assert machine.install() == ["library-1"]


def test_a_file_that_differs_from_the_locked_one_is_refused(machine, capfd):
    machine.configure({"uv/uv.toml": UV_MIRROR})
    write_wheel(machine.wheels, 1, "changed = True")
    with pytest.raises(subprocess.CalledProcessError):
        machine.install()
    assert "Hash mismatch" in capfd.readouterr().err


def test_uv_reaches_and_trusts_the_mirror_of_pip_as_pip_does(machine):
    settings = "cert = ~/company.pem\nproxy = {closed}\ntrusted-host = one\n  two:8080\n"
    machine.configure({"pip/pip.conf": PIP_MIRROR + settings})
    assert variables_for_uv() == {
        "UV_DEFAULT_INDEX": machine.urls["mirror"],
        "UV_SYSTEM_CERTS": "true",
        "SSL_CERT_FILE": str(Path.home() / "company.pem"),
        "HTTP_PROXY": machine.urls["closed"],
        "UV_INSECURE_HOST": "one two:8080",
    }


@pytest.mark.parametrize(
    ("settings", "variable"),
    [
        ({"uv/uv.toml": UV_MIRROR, "etc/uv/uv.toml": 'index-url = "{closed}"'}, "PIP_INDEX_URL"),
        ({"etc/uv/uv.toml": 'index-url = "{mirror}"', "uv/uv.toml": "damaged"}, "PIP_INDEX_URL"),
        (
            {"UV_DEFAULT_INDEX": "company={mirror}", "uv/uv.toml": 'index-url = "{closed}"'},
            "PIP_INDEX_URL",
        ),
        ({"uv/uv.toml": '[pip]\nindex-url = "{mirror}"'}, "PIP_INDEX_URL"),
        ({"uv/uv.toml": '[[index]]\nurl = "{mirror}"'}, "PIP_EXTRA_INDEX_URL"),
        ({"UV_INDEX": "{mirror}"}, "PIP_EXTRA_INDEX_URL"),
        ({"uv/uv.toml": '[[index]]\nurl = "{mirror}"\nexplicit = true'}, None),
        ({"uv/uv.toml": UV_MIRROR, "UV_NO_CONFIG": "1"}, None),
        ({"uv/uv.toml": UV_MIRROR, "PIP_INDEX_URL": "{closed}"}, None),
    ],
)
def test_pip_gets_the_mirror_of_uv_unless_it_has_its_own(machine, settings, variable):
    # With this, pip reads no file, such as /etc/pip.conf.
    machine.configure({"PIP_CONFIG_FILE": os.devnull} | settings)
    assert variables_for_pip() == ({variable: machine.urls["mirror"]} if variable else {})
