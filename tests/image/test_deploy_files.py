"""What starts clusters is valid for its tools, and names settings that exist."""

import dataclasses
import os
import subprocess
from pathlib import Path

import pytest
import yaml

from vaylix_server.settings import Settings, settings_from_text, variable_of

DEPLOY = Path(__file__).resolve().parents[2] / "deploy"
COMPOSE = yaml.safe_load((DEPLOY / "compose.yaml").read_text(encoding="utf-8"))
OBJECTS = list(yaml.safe_load_all((DEPLOY / "kubernetes/vaylix.yaml").read_text(encoding="utf-8")))
SERVICES = {one["metadata"]["name"]: one["spec"] for one in OBJECTS if one["kind"] == "Service"}


def test_kubernetes_takes_an_image_that_is_in_no_registry():
    (stateful_set,) = (found for found in OBJECTS if found["kind"] == "StatefulSet")
    (container,) = stateful_set["spec"]["template"]["spec"]["containers"]
    assert container["imagePullPolicy"] == "IfNotPresent"


def variables_of_each_node():
    for service in COMPOSE["services"].values():
        yield service["environment"]
    (stateful_set,) = (found for found in OBJECTS if found["kind"] == "StatefulSet")
    (container,) = stateful_set["spec"]["template"]["spec"]["containers"]
    given = {variable["name"]: variable.get("value") for variable in container["env"]}
    for number in range(stateful_set["spec"]["replicas"]):
        yield given | {"VAYLIX_NODE_ID": f"vaylix-{number}"}


def test_every_node_has_valid_settings_and_is_in_its_peer_list():
    known = {variable_of(field.name) for field in dataclasses.fields(Settings)}
    nodes = list(variables_of_each_node())
    assert len(nodes) == 6
    for variables in nodes:
        # test_kubernetes.py reads that file.
        variables.pop("VAYLIX_CONFIG", None)
        assert variables.keys() <= known
        for name in ("VAYLIX_PASSWORD", "VAYLIX_REPLICATION_PASSWORD"):
            if path := variables.pop(f"{name}_FILE", None):
                variables[name] = f"that of {path}"
        settings = settings_from_text({}, variables)
        assert f"{settings.node_id}@" in settings.cluster_peers
        assert settings.peer_credentials[1] != settings.password


def test_applications_reach_ready_nodes_and_nodes_reach_all():
    assert SERVICES["vaylix"]["selector"] == SERVICES["vaylix-nodes"]["selector"]
    assert "publishNotReadyAddresses" not in SERVICES["vaylix"]
    assert SERVICES["vaylix-nodes"]["publishNotReadyAddresses"]
    for service in COMPOSE["services"].values():
        assert service["networks"]["default"]["aliases"] == ["vaylix"]


def test_every_node_listens_on_the_redis_port_that_is_published():
    assert {nodes["VAYLIX_LISTEN"] for nodes in variables_of_each_node()} == {"resp=0.0.0.0:6379"}
    published = [port for service in COMPOSE["services"].values() for port in service["ports"]]
    assert len({port for port in published if port.endswith(":6379")}) == 3
    for name in ("vaylix", "vaylix-redis"):
        assert {"name": "redis", "port": 6379} in SERVICES[name]["ports"]


def test_only_redis_clients_stay_at_one_node():
    assert SERVICES["vaylix-redis"]["sessionAffinity"] == "ClientIP"
    assert SERVICES["vaylix-redis"]["selector"] == SERVICES["vaylix"]["selector"]
    assert "sessionAffinity" not in SERVICES["vaylix"]


def test_an_election_takes_no_pod_out_of_the_service():
    (stateful_set,) = (found for found in OBJECTS if found["kind"] == "StatefulSet")
    probe = stateful_set["spec"]["template"]["spec"]["containers"][0]["readinessProbe"]
    tolerated_ms = 1000 * probe["periodSeconds"] * (probe["failureThreshold"] - 1)
    assert tolerated_ms >= 2 * Settings().replication_election_timeout_max_ms


def test_one_service_builds_the_image_and_none_pulls_it():
    services = COMPOSE["services"].values()
    assert sorted(("build" in one, one["pull_policy"]) for one in services) == [
        (False, "never"),
        (False, "never"),
        (True, "build"),
    ]
    assert len({one["image"] for one in services}) == 1


@pytest.mark.parametrize("name", ["compose.yaml", "compose.backup.yaml", "compose.engine.yaml"])
def test_compose_restarts_each_service_without_a_limit(name):
    services = yaml.safe_load((DEPLOY / name).read_text(encoding="utf-8"))["services"]
    for service, own in services.items():
        # The file of the backup adds to the services of the cluster.
        merged = COMPOSE["services"].get(service, {}) | own
        assert merged["restart"] == "unless-stopped", service
        assert "restart_policy" not in merged.get("deploy", {}), service


def entry_point(*command, **variables):
    return subprocess.run(
        [DEPLOY / "vaylix-init", *command],
        env=os.environ | variables,
        capture_output=True,
        text=True,
        check=False,
    )


def test_the_entry_point_reports_why_it_exits():
    ended = entry_point()
    assert (ended.returncode, ended.stderr) == (1, "[vaylix-init] no command given\n")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
def test_the_entry_point_gives_data_and_backups_to_the_user_that_serves(tmp_path):
    data, backups, elsewhere = (tmp_path / name for name in ("data", "backups", "elsewhere"))
    data.mkdir()
    elsewhere.touch()
    (data / "link").symlink_to(elsewhere)
    (data / ".snapshot").mkdir()
    directories = {"VAYLIX_DATA_DIR": str(data), "VAYLIX_BACKUP_DIR": str(backups)}
    ended = entry_point("id", "-u", **directories, VAYLIX_RUNTIME_UID="12345")
    assert (ended.returncode, ended.stdout) == (0, "12345\n"), ended.stderr
    assert {path.lstat().st_uid for path in (data, data / "link", backups)} == {12345}
    assert elsewhere.stat().st_uid == (data / ".snapshot").stat().st_uid == 0
    ended = entry_point("id", **directories, VAYLIX_RUNTIME_UID="nobody")
    assert ended.returncode == 1
    assert "must be numbers" in ended.stderr


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
@pytest.mark.parametrize(("given", "used"), [("", "/nonexistent"), ("/own.crt", "/own.crt")])
def test_the_entry_point_keeps_libpq_out_of_the_home_of_root(tmp_path, given, used):
    variables = {"HOME": str(tmp_path), "VAYLIX_DATA_DIR": "~/data", "PGSSLCERT": given}
    assert entry_point("printenv", "PGSSLCERT", **variables).stdout == f"{used}\n"


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
@pytest.mark.parametrize("text", ["data", "./data", "~/data"])
def test_the_entry_point_prepares_the_directory_that_the_server_uses(tmp_path, monkeypatch, text):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    assert entry_point("true", VAYLIX_DATA_DIR=text).returncode == 0
    used = settings_from_text({}, {"VAYLIX_DATA_DIR": text}).data_dir
    assert list(tmp_path.iterdir()) == [used.absolute()] == [tmp_path / "data"]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
@pytest.mark.parametrize("text", ['"data"', " 'data' ", "/data\r", "s3://user:secret@bucket"])
def test_the_entry_point_creates_nothing_for_a_path_that_is_refused(tmp_path, monkeypatch, text):
    monkeypatch.chdir(tmp_path)
    ended = entry_point("true", VAYLIX_DATA_DIR=text.replace("/data", f"{tmp_path}/data"))
    assert (ended.returncode, [*tmp_path.iterdir()]) == (1, [])
    assert ("VAYLIX_DATA_DIR takes" in ended.stderr, "secret" in ended.stderr) == (True, False)


def test_the_backup_file_of_compose_gives_every_node_the_url_and_the_key():
    added = yaml.safe_load((DEPLOY / "compose.backup.yaml").read_text(encoding="utf-8"))
    assert added["services"].keys() == {*COMPOSE["services"], "verify"}
    (secret,) = added["secrets"]
    for service in added["services"].values():
        settings = settings_from_text({}, service["environment"])
        assert settings.backup_url.startswith("${VAYLIX_BACKUP_URL:?")
        assert settings.backup_key_file == Path("/run/secrets", secret)
        assert service["secrets"] == [secret]


def test_the_engine_file_of_compose_shares_users_in_its_own_database():
    text = (DEPLOY / "compose.engine.yaml").read_text(encoding="utf-8")
    server, database = (each["environment"] for each in yaml.safe_load(text)["services"].values())
    settings, user = settings_from_text({}, server), database["POSTGRES_USER"]
    assert (settings.data_engine, settings.share_users) == ("postgres", True)
    assert settings.data_engine_url == f"postgresql://{user}@database/{user}"
    assert server["PGPASSWORD"] == database["POSTGRES_PASSWORD"]
