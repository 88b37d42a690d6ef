"""The files of deploy/kubernetes are valid, and their containers do what the README says."""

import json
import os
import re
import secrets
import shlex
import shutil
import sys
from pathlib import Path

import kubernetes_validate
import pytest
import trustme
import yaml

from support.backup_recipes import wait_for_upload
from support.pods import ADDRESSES, Pods
from support.processes import eventually
from vaylix_server.settings import settings_from_text

FOLDER = Path(__file__).resolve().parents[2] / "deploy/kubernetes"
README = (FOLDER / "README.md").read_text(encoding="utf-8")


def load(*paths):
    found = (one for path in paths for one in yaml.safe_load_all(path.read_bytes()))
    return {f"{one['kind']} {one['metadata']['name']}": one for one in found}


OBJECTS = load(*sorted(FOLDER.rglob("*.yaml")))
NODES = OBJECTS["StatefulSet vaylix"]["spec"]
NODE = NODES["template"]["spec"]
JOB = OBJECTS["CronJob vaylix-backup"]["spec"]["jobTemplate"]["spec"]["template"]
VERIFY = OBJECTS["CronJob vaylix-verify"]["spec"]["jobTemplate"]["spec"]["template"]
RESTORE = OBJECTS["Job vaylix-restore"]["spec"]["template"]
JOBS = {"backup": JOB, "verify": VERIFY, "restore": RESTORE}
ONLY_THE_REACH = re.compile(r"(the result reaches up to \S+Z\n)+")
RELEASED = load(Path(__file__).parent / "data/kubernetes-097d748.yaml")["StatefulSet vaylix"][
    "spec"
]


@pytest.mark.parametrize("name", OBJECTS)
def test_kubernetes_accepts_every_object(name):
    kubernetes_validate.validate(OBJECTS[name], "1.30", strict=True)
    kubernetes_validate.validate(OBJECTS[name], kubernetes_validate.latest_version(), strict=True)


@pytest.mark.parametrize(
    "pod", [NODE, *(job["spec"] for job in JOBS.values())], ids=["node", *JOBS]
)
def test_a_pod_meets_the_restricted_pod_security_standard(pod):
    assert not pod.keys() & {"hostNetwork", "hostPID", "hostIPC"}
    context = pod["securityContext"]
    assert context["runAsNonRoot"]
    assert context["runAsUser"] > 0
    assert context["seccompProfile"] == {"type": "RuntimeDefault"}
    assert not context.keys() & {"sysctls", "seLinuxOptions", "appArmorProfile"}
    for volume in pod["volumes"]:
        assert volume.keys() <= {"name", "secret", "configMap", "persistentVolumeClaim", "emptyDir"}
    for container in (*pod.get("initContainers", ()), *pod["containers"]):
        assert container["securityContext"] == {
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "capabilities": {"drop": ["ALL"]},
        }
        assert not any("hostPort" in port for port in container.get("ports", ()))


def test_log_and_audit_log_keep_to_a_third_of_the_volume(tmp_path):
    (tmp_path / "vaylix.toml").write_text(OBJECTS["ConfigMap vaylix"]["data"]["vaylix.toml"])
    settings = settings_from_text({}, {"VAYLIX_CONFIG": str(tmp_path / "vaylix.toml")})
    log_bytes = settings.wal_retain_bytes + 2 * settings.snapshot_wal_bytes
    audit_bytes = (settings.audit_retain_files + 1) * settings.audit_rotate_bytes
    size = NODES["volumeClaimTemplates"][0]["spec"]["resources"]["requests"]["storage"]
    assert log_bytes + audit_bytes <= int(size.removesuffix("Gi")) * 2**30 / 3


def test_the_service_sends_no_client_to_a_job():
    selector = OBJECTS["Service vaylix"]["spec"]["selector"]
    for job in JOBS.values():
        assert not selector.items() <= job["metadata"]["labels"].items()


def test_the_restore_makes_the_volume_that_the_first_pod_would_get():
    (template,) = NODES["volumeClaimTemplates"]
    claim = OBJECTS[f"PersistentVolumeClaim {template['metadata']['name']}-vaylix-0"]
    assert claim["spec"] == template["spec"]


def test_an_upgrade_changes_no_immutable_field():
    assert NODES | {"template": None} == RELEASED | {"template": None}


@pytest.fixture
def pods(tmp_path):
    if os.geteuid() != 0:
        pytest.skip("only root can mount")
    with Pods(tmp_path) as pods:
        pods.secrets["vaylix"] = {"password": b"of the administrator\n"}
        pods.secrets["vaylix-replication"] = {"replication-password": b"of the nodes\n"}
        pods.secrets["vaylix-key"] = {"key": secrets.token_hex(32).encode() + b"\n"}
        pods.config_maps["vaylix"] = dict(OBJECTS["ConfigMap vaylix"]["data"])
        yield pods


def fetch(pods, name, path):
    """Return a page of the metrics port, or nothing unless its status is 200."""
    ports = {
        each["name"]: each["port"] for each in OBJECTS["Service vaylix-nodes"]["spec"]["ports"]
    }
    url = f"http://{name}.vaylix-nodes:{ports['metrics']}{path}"
    program = f"import urllib.request; print(urllib.request.urlopen({url!r}).read())"
    return pods.exec(name, sys.executable, "-c", program).stdout


def start(pods, spec, names=ADDRESSES):
    for name in names:
        pods.start(name, spec)
    eventually(lambda: all(fetch(pods, name, "/readyz") for name in ADDRESSES))


def turn_on_tls(pods):
    authority = trustme.CA()
    names = re.findall(r"`(.*?)`", re.search(r"It must name(.*?), and", README, re.DOTALL)[1])
    certificate = authority.issue_cert(*names)
    pods.secrets["vaylix-tls"] = {
        "ca.crt": authority.cert_pem.bytes(),
        "tls.crt": certificate.cert_chain_pems[0].bytes(),
        "tls.key": certificate.private_key_pem.bytes(),
    }
    pods.config_maps["vaylix-tls"] = OBJECTS["ConfigMap vaylix-tls"]["data"]
    return authority


def shell(pods, name, *commands):
    flags = [word for command in commands for word in ("-c", command)]
    finished = pods.exec(name, "vaylix-client", "--data-dir=/var/lib/vaylix", *flags)
    assert finished.returncode == 0, finished.stderr
    return finished.stdout


def kubectl_lines(heading):
    """Return the arguments of each `kubectl` in the blocks of a section of the README."""
    section = README.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    return [shlex.split(line) for line in re.findall(r"(?m)^kubectl (.*)", section)]


@pytest.mark.timeout(600)
def test_an_upgrade_takes_the_keys_off_the_volumes_while_the_cluster_serves(pods):
    start(pods, RELEASED["template"]["spec"])
    shell(pods, "vaylix-0", "incr count")
    old_key = (pods.home / "vaylix-0/data/storage.key").read_bytes()
    # This loop is the controller of the StatefulSet.
    partition, is_applied, outdated, rounds = 0, False, list(ADDRESSES), []
    for words in kubectl_lines("Upgrade"):
        match words:
            case ["exec", name, "--", *command]:
                finished = pods.exec(name, *command)
                assert finished.returncode == 0 or "only followers" in finished.stderr
            case ["patch", "statefulset", "vaylix", "-p", patch]:
                patched = NODES | json.loads(patch)["spec"]
                stateful_set = OBJECTS["StatefulSet vaylix"] | {"spec": patched}
                kubernetes_validate.validate(stateful_set, "1.30", strict=True)
                partition = patched["updateStrategy"]["rollingUpdate"]["partition"]
            case ["apply", "-f", "vaylix.yaml"]:
                assert "updateStrategy" not in NODES, "applying it would reset the partition"
                is_applied = True
            case _:
                assert words == ["rollout", "status", "statefulset", "vaylix"]
        if is_applied and outdated[partition:]:
            rounds.append(outdated[partition:])
            while outdated[partition:]:
                start(pods, NODE, [name := outdated.pop()])
                shell(pods, name, "incr count")
    assert rounds == [["vaylix-2"], ["vaylix-1"], ["vaylix-0"]]
    # As if the init container had been killed before its last line.
    (pods.home / "vaylix-0/data/storage.key").write_bytes(old_key)
    start(pods, NODE, ["vaylix-0"])
    assert list(pods.home.glob("*/data/storage.key*")) == []
    assert shell(pods, "vaylix-0", "get count").strip() == "4"


@pytest.mark.timeout(600)
def test_a_reload_applies_the_config_map_and_the_password(pods):
    start(pods, NODE)
    pods.config_maps["vaylix"]["vaylix.toml"] += 'audit-keys = "flags/*"\n'
    pods.secrets["vaylix"] = {"password": b"another one\n"}
    apply, *reloads = kubectl_lines("Change a setting or the password")
    assert (apply, len(reloads)) == (["apply", "-f", "vaylix.yaml"], len(ADDRESSES))
    for _, name, _, *command in reloads:
        finished = pods.exec(name, *command)
        assert (finished.returncode, "applied=audit-keys,password" in finished.stdout) == (0, True)
    client = ["vaylix-client", "--url=vaylix://vaylix:9173", "--password=another one", "info"]
    assert "runtime.audit_keys=flags/*" in pods.exec("vaylix-1", *client).stdout


def test_a_dump_is_fetched_and_sent_back_but_never_left_in_a_pod(pods):
    start(pods, NODE)
    shell(pods, "vaylix-1", "set greeting hello")
    refused = pods.exec("vaylix-1", "vaylix-client", "--data-dir=/var/lib/vaylix", "backup to b")
    assert re.search("SRV-027.*vaylix-client backup > FILE", refused.stderr)
    section = README.partition("\n## A single dump\n")[2].partition("\n## ")[0]
    fetch, send = re.findall(r"kubectl exec (?:-i )?(\S+) -- (.*) [<>]dump.json", section)
    dump = pods.exec(fetch[0], *fetch[1].split()).stdout
    shell(pods, "vaylix-1", "set greeting bye")
    restored = pods.exec(send[0], *send[1].split(), stdin=dump)
    assert restored.returncode == 0, restored.stderr
    assert "hello" in shell(pods, "vaylix-1", "get greeting")


@pytest.mark.timeout(600)
def test_a_new_cluster_gets_backups_and_then_tls(pods):
    def back_up():
        return pods.run("job", JOB["spec"], JOB["spec"]["containers"][0])

    start(pods, NODE)
    assert list(pods.home.glob("*/data/storage.key*")) == []
    creation = re.search(r"```text\n(.*?)```", README, re.DOTALL)[1]
    creation = creation.replace("PASSWORD", "long-secret-42").splitlines()
    shell(pods, "vaylix-1", "set greeting hello", *creation)
    pods.secrets["vaylix-backup"] = {"password": b"long-secret-42"}
    dumps = pods.home / "job/backups"
    dumps.mkdir(parents=True)
    for age, name in enumerate([*(f"nightly-{day}.json" for day in range(7)), "mine.json"]):
        (dumps / name).touch()
        os.utime(dumps / name, (100 - age, 100 - age))
    before = set(dumps.iterdir())
    assert ONLY_THE_REACH.fullmatch(back_up().stderr)
    kept = set(dumps.iterdir())
    assert before - kept == {dumps / "nightly-6.json"}

    for name in ADDRESSES:
        pods.stop(name)
    assert back_up().returncode != 0
    assert set(dumps.iterdir()) == kept

    authority = turn_on_tls(pods)
    start(pods, NODE)
    assert "certificate_remaining_days" in fetch(pods, "vaylix-2", "/metrics")
    assert ONLY_THE_REACH.fullmatch(back_up().stderr)
    (newest,) = set(dumps.iterdir()) - kept
    assert "greeting" in newest.read_text()
    assert not (pods.home / "job/tls/tls.key").exists()

    settings = pods.config_maps["vaylix-tls"]
    pods.config_maps["vaylix-tls"] = settings | {
        "VAYLIX_TLS_CLIENT_CA": settings["VAYLIX_TLS_PEER_CA"]
    }
    start(pods, NODE)
    assert "client certificate" in back_up().stderr
    (secret,) = [words[3] for words in kubectl_lines("Nightly dumps") if words[2] == "tls"]
    own = authority.issue_cert("backup")
    pods.secrets[secret] = {
        "tls.crt": own.cert_chain_pems[0].bytes(),
        "tls.key": own.private_key_pem.bytes(),
    }
    assert ONLY_THE_REACH.fullmatch(back_up().stderr)
    (latest,) = set(dumps.iterdir()) - kept - {newest}
    assert "greeting" in latest.read_text()


@pytest.mark.long
@pytest.mark.timeout(600)
def test_the_job_restores_a_cluster_that_has_lost_all_volumes(pods):
    def run(job):
        return pods.run("job", job["spec"], job["spec"]["containers"][0])

    def as_application(name, *command):
        login = ("--user=web", "--password=long-secret-42", f"--host={name}.vaylix-nodes")
        tls = ("--ssl", "--tls-ca-cert=/run/secrets/vaylix-tls/ca.crt")
        return pods.exec(name, "vaylix-client", *login, *tls, *command)

    turn_on_tls(pods)
    (store := pods.home / "store").mkdir()
    pods.secrets["vaylix-backup-key"] = {"backup.key": secrets.token_hex(32).encode() + b"\n"}
    pods.config_maps["vaylix-continuous-backup"] = {
        **OBJECTS["ConfigMap vaylix-continuous-backup"]["data"],
        "VAYLIX_BACKUP_URL": str(store),
        "VAYLIX_BACKUP_INTERVAL_SECONDS": "1",
    }
    assert run(VERIFY).returncode != 0
    start(pods, NODE)
    grants = [f"grant permission {right} on shop/* to shop" for right in ("read", "write")]
    user = ("create user web password long-secret-42", "grant role shop to web")
    shell(pods, "vaylix-0", "create role shop", *grants, *user)
    assert as_application("vaylix-1", "incr", "shop/orders").stdout == "1\n"
    wait_for_upload(store)
    verified = run(VERIFY)
    assert verified.returncode == 0, verified.stderr

    for name in ADDRESSES:
        pods.lose(name)
    pods.secrets["vaylix-key"] = {"key": secrets.token_hex(32).encode() + b"\n"}
    volume = pods.home / "vaylix-0/data"
    (volume / "lost+found").mkdir(parents=True)
    (container,) = RESTORE["spec"]["containers"]

    def restore(*command):
        return pods.run("job", RESTORE["spec"], container | {"command": list(command)})

    short = restore(*container["command"], "--to-time=2999-01-01T00:00Z")
    assert (short.returncode, [each.name for each in volume.iterdir()]) == (1, ["lost+found"])
    restored = restore(*shlex.split(short.stderr.splitlines()[-1]))
    assert restored.returncode == 0, restored.stderr
    shutil.rmtree(volume)
    (volume / "lost+found").mkdir(parents=True)
    restored = run(RESTORE)
    assert restored.returncode == 0, restored.stderr
    assert list(pods.home.glob("*/data/storage.key*")) == []
    assert run(RESTORE).returncode != 0
    for name in ADDRESSES:
        pods.start(name, NODE)
    eventually(lambda: fetch(pods, "vaylix-0", "/readyz"))
    for verb, name, *words in kubectl_lines("Restore a cluster"):
        if verb == "exec":
            joined = pods.exec(name, *words[1:])
            assert joined.returncode == 0, joined.stderr
    start(pods, NODE, ())
    assert as_application("vaylix-2", "incr", "shop/orders").stdout == "2\n"
    assert "SRV-017" in as_application("vaylix-2", "get", "other").stderr
    wait_for_upload(store)
    verified = run(VERIFY)
    assert verified.returncode == 0, verified.stderr


@pytest.mark.long
@pytest.mark.timeout(600)
def test_the_steps_for_a_lost_volume_bring_its_pod_back(pods):
    turn_on_tls(pods)
    tls = re.search(r"With TLS, add `(.*?)`", README)[1].split()
    start(pods, NODE)
    shell(pods, "vaylix-0", "set greeting hello")
    for words in kubectl_lines("Replace a lost volume"):
        match words:
            case ["delete", "pvc", claim, "--wait=false"]:
                pods.lose(claim.removeprefix("data-"))
            case ["delete", "pod", name]:
                pods.start(name, NODE)
            case ["wait", "--for=condition=Ready", _, _]:
                start(pods, NODE, ())
            case ["wait", *_]:
                eventually(lambda: "0.state=emptied" in shell(pods, "vaylix-1", "show cluster"))
                assert not fetch(pods, "vaylix-0", "/readyz")
            case _:
                verb, name, _, program, *arguments = words
                finished = pods.exec(name, program, *tls, *arguments)
                assert (verb, finished.returncode) == ("exec", 0), finished.stderr
    eventually(lambda: "failure_tolerance=1" in shell(pods, "vaylix-0", "show cluster"))
    assert shell(pods, "vaylix-0", "get greeting").strip() == "hello"
