"""The way from production.md to three services with TLS and a key outside the data directory.

The links of that page decide the order of the steps. No systemd runs here: a shell function notes
what the recipe asks of it, and the scenario runs the command of the unit.
"""

from __future__ import annotations

import re
import shlex
import shutil
import socket
import stat
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING

from support.processes import eventually
from vaylix_server.testing import ServerProcess

if TYPE_CHECKING:
    from integration.test_operations_recipes import Recipe

ROOT = Path(__file__).resolve().parents[2]
SERVICE, TLS = "Run as a systemd service", "Encryption on the wire"
# The user of the test stands for the user `vaylix`.
COMMANDS_OF_ROOT = """
useradd() { :; }
install() { command install $(echo "$*" | sed -E 's/-[og] vaylix //g'); }
chown() { echo "$*" >>chown.log; }
systemctl() { echo "$*" >>systemctl.log; }
"""


class Machine:
    """One of the three machines, with the blocks of the pages that are still to be run there."""

    def __init__(self, recipe: Recipe, number: int) -> None:
        self.name, self._address = "abc"[number - 1], f"10.0.0.{number}"
        self.service = type(recipe)(SERVICE, recipe.root / self.name)
        self.service.ports = recipe.ports
        self.etc = self.service.path("/etc/vaylix")
        self.data = self.service.path("/var/lib/vaylix")
        shutil.copytree(ROOT / "deploy", self.service.path("/deploy"))

    def run(self, text: str) -> None:
        text = self.service.local(re.sub(r"10\.0\.0\.1\b", self._address, text))
        assert not re.search(r" /(?!usr/sbin/nologin)", text.replace(str(self.service.root), "R"))
        result = self.service.script(COMMANDS_OF_ROOT + text)
        assert result.returncode == 0, result.stderr

    def logged(self, program: str) -> list[str]:
        return self.service.path(f"/{program}.log").read_text().split()

    def install(self) -> None:
        # tests/image runs the first paragraph, which installs the program.
        self.run(self.service.steps.popleft().text.partition("\n\n")[2])
        assert self.logged("systemctl") == ["daemon-reload"]

    def configure(self, sample: str) -> None:
        text = re.sub(r"(?<!@)10\.0\.0\.1\b", self._address, sample)
        text = self.service.local(text).replace('node-id = "a"', f'node-id = "{self.name}"')
        (self.etc / "vaylix.toml").write_text(text)

    def enable(self, comment: str) -> None:
        """Enable the lines of the configuration below a comment."""
        file = self.etc / "vaylix.toml"
        before, found, rest = file.read_text().partition(f"# {comment}")
        assert found
        lines, _, after = rest.partition("\n\n")
        file.write_text(before + found + lines.replace("\n# ", "\n") + f"\n\n{after}")

    def start(self, stack: ExitStack) -> ServerProcess:
        self.run(self.service.steps.popleft().text)
        assert not self.service.steps
        assert self.logged("systemctl")[-3:] == ["enable", "--now", "vaylix"]
        private = {path for path in self.etc.iterdir() if not path.stat().st_mode & stat.S_IROTH}
        assert private <= set(map(Path, self.logged("chown")))
        unit = self.service.path("/etc/systemd/system/vaylix.service").read_text()
        line = self.service.local(re.search(r"(?m)^ExecStart=(.*)", unit)[1])
        _, *flags = shlex.split(line)
        data = Path(
            self.service.local(re.search(r"(?m)^Environment=VAYLIX_DATA_DIR=(.*)", unit)[1])
        )
        manager = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        manager.bind("")
        manager.settimeout(120)
        variables = {"NOTIFY_SOCKET": "@" + manager.getsockname()[1:].decode()}
        files = set(self.etc.iterdir())
        port = f"--port={self.service.ports[9173]}"
        server = stack.enter_context(ServerProcess(data, port, *flags, environment=variables))
        # `systemctl` waits for this, so it must not depend on the other nodes.
        assert b"READY=1" in manager.recv(4096)
        assert set(self.etc.iterdir()) == files, "the service cannot write there"
        return server


def go_into_production(recipe: Recipe) -> None:
    page = (ROOT / "docs/guide/production.md").read_text(encoding="utf-8")
    links = re.findall(r"\]\((\w+\.md#[\w-]+)\)", page.partition("\n## Backups")[0])
    machines = first, *others = [Machine(recipe, number) for number in (1, 2, 3)]
    sample = type(recipe)("A configuration file", recipe.root / "sample").steps[0].text
    authority, issue, copy, *_ = type(recipe)(TLS, recipe.root / "tls").steps
    servers, installed = [], False
    with ExitStack() as stack:
        for link in links:
            match link:
                case "running.md#run-as-a-systemd-service" if not installed:
                    for machine in machines:
                        machine.install()
                    installed = True
                case "running.md#a-configuration-file":
                    for machine in machines:
                        machine.configure(sample)
                        machine.enable("For a node of a cluster")
                case "security.md#the-password-of-the-administrator":
                    for machine in others:
                        shutil.copy(first.etc / "password", machine.etc)
                        shutil.copy(first.etc / "replication.key", machine.etc)
                case "security.md#encryption-on-the-wire":
                    first.run(authority.text)
                    for machine in machines:
                        if machine is not first:
                            machine.run("cp ../a/ca.pem ../a/ca.key .")
                        machine.run(f"umask 022\n{issue.text}{copy.text}")
                        machine.enable("For TLS")
                case "security.md#keys":
                    for machine in machines:
                        machine.enable("For a key outside")
                case "running.md#run-as-a-systemd-service":
                    servers = [machine.start(stack) for machine in machines]
        assert len(servers) == len(machines)
        check = first.service.local(recipe.steps.popleft().text)
        eventually(lambda: first.service.script(check).stdout.count(".state=ok") == len(machines))
        assert first.service.script(check.replace("show cluster", "set k v")).stdout == "OK\n"
        plain = first.service.script(re.sub(r"--ssl --tls-ca-cert \S+", "", check))
        assert "expects TLS" in plain.stderr
        for machine in machines:
            assert not (machine.data / "storage.key").exists()
            # As the nightly dump does it.
            machine.run("vaylix-client --data-dir /var/lib/vaylix backup to nightly.json")
            assert machine.service.path("/var/backups/vaylix/nightly.json").exists()
