"""Runs the containers of Kubernetes pods as local processes, with their variables and mounts.

All pods share one network namespace that has only loopback, and each has an address there. The
programs are those of this environment, and keep the user of the tests.
"""

import contextlib
import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

ADDRESSES = {f"vaylix-{number}": f"127.0.1.{number + 1}" for number in range(3)}
# The ENV and CMD of deploy/Containerfile that matter.
IMAGE_VARIABLES = {"VAYLIX_BIND": "0.0.0.0", "VAYLIX_DATA_DIR": "/var/lib/vaylix"}
IMAGE_COMMAND = ["vaylix"]


class Pods(contextlib.ExitStack):
    def __init__(self, home):
        super().__init__()
        self.home = home
        self.secrets = {}
        self.config_maps = {}
        self._running = {}
        names = [f"{address} {name}.vaylix-nodes\n" for name, address in ADDRESSES.items()]
        (home / "hosts").write_text("".join(names) + f"{ADDRESSES['vaylix-0']} vaylix\n")
        command = ["unshare", "--net", "sh", "-c", "ip link set lo up && echo up && cat"]
        self._network = self.enter_context(
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        )
        assert self._network.stdout.readline() == b"up\n"

    def start(self, name, spec):
        """Replace a pod of the StatefulSet."""
        self.stop(name)
        for container in spec.get("initContainers", ()):
            finished = self.run(name, spec, container)
            assert finished.returncode == 0, finished.stderr
        process = subprocess.Popen(**self._describe(name, spec, spec["containers"][0]))
        self.enter_context(process)
        self.callback(process.kill)
        self._running[name] = process, spec

    def stop(self, name):
        if name in self._running:
            process, _ = self._running.pop(name)
            process.terminate()
            process.wait(60)

    def lose(self, name):
        """Kill a pod, and erase its volumes."""
        process, _ = self._running.pop(name)
        process.kill()
        process.wait(60)
        shutil.rmtree(self.home / name)

    def run(self, name, spec, container, stdin=None):
        """Run one container to its end."""
        described = self._describe(name, spec, container)
        return subprocess.run(
            **described, input=stdin, capture_output=True, text=True, check=False, timeout=120
        )

    def exec(self, name, *command, stdin=None):
        _, spec = self._running[name]
        return self.run(name, spec, spec["containers"][0] | {"command": command}, stdin)

    def _describe(self, name, spec, container):
        variables = dict(IMAGE_VARIABLES)
        for source in container.get("envFrom", ()):
            if "secretRef" in source:
                entries = _look_up(self.secrets, source["secretRef"], "name")
                variables |= {key: content.decode() for key, content in entries.items()}
            else:
                variables |= _look_up(self.config_maps, source["configMapRef"], "name")
        # The only `valueFrom` is the name of the pod.
        variables |= {each["name"]: each.get("value", name) for each in container.get("env", ())}
        anywhere, own = IMAGE_VARIABLES["VAYLIX_BIND"], ADDRESSES.get(name, "127.0.0.1")
        variables = {key: text.replace(anywhere, own) for key, text in variables.items()}
        steps = [["mount", "--bind", self.home / "hosts", "/etc/hosts"]]
        steps += [
            ["mount", "-t", "tmpfs", "none", each] for each in ("/run", "/var/lib", "/var/backups")
        ]
        for mount in container["volumeMounts"]:
            source, target = self._make_volume(name, spec, mount["name"]), mount["mountPath"]
            mode = "ro" if mount.get("readOnly") else "rw"
            steps += [["mkdir", "-p", target], ["mount", "-o", f"bind,{mode}", source, target]]
        steps.append(["exec", *container.get("command", IMAGE_COMMAND)])
        script = "\n".join(shlex.join(map(str, step)) for step in steps)
        isolated = ["nsenter", f"--target={self._network.pid}", "--net", "unshare", "--mount"]
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        return {"args": [*isolated, "sh", "-ec", script], "env": variables | {"PATH": path}}

    def _make_volume(self, name, spec, volume):
        directory = self.home / name / volume
        declared = {each["name"]: each for each in spec["volumes"]}.get(volume, {})
        claim = declared.get("persistentVolumeClaim", {}).get("claimName", "")
        if (owner := claim.removeprefix("data-")) in ADDRESSES:
            directory = self.home / owner / "data"
        directory.mkdir(parents=True, exist_ok=True)
        source, entries = declared.get("secret") or declared.get("configMap") or {}, {}
        if "secretName" in source:
            entries = _look_up(self.secrets, source, "secretName")
        elif source:
            texts = _look_up(self.config_maps, source, "name")
            entries = {key: text.encode() for key, text in texts.items()}
        paths = {item["key"]: item["path"] for item in source.get("items", ())}
        # The kubelet puts the files behind symbolic links, too, and follows changes.
        for key, content in entries.items():
            if path := paths.get(key) if paths else key:
                (directory / "..new").write_bytes(content)
                (directory / "..new").chmod(source.get("defaultMode", 0o644))
                (directory / "..new").replace(directory / f"..{path}")
                if not (directory / path).exists():
                    (directory / path).symlink_to(f"..{path}")
        return directory


def _look_up(objects, reference, field):
    assert reference[field] in objects or reference.get("optional"), reference
    return objects.get(reference[field], {})
