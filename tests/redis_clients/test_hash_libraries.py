"""Libraries that need hashes, unmodified, behind one address of a cluster that loses its leader."""

import subprocess
from contextlib import closing
from datetime import timedelta
from pathlib import Path

import pytest
import redis
from ldclient import Config, Context, LDClient
from ldclient.feature_store import CacheConfig
from ldclient.integrations import Redis
from ldclient.versioned_data_kind import FEATURES
from throttled import RedisStore, Throttled, per_duration

from support.balancer import Balancer
from support.environment import USER_VARIABLES
from support.resp_process import program
from vaylix_server.testing import ClusterProcesses

JAVA = Path(__file__).with_name("java")
CLASS_PATH_GOAL = "org.apache.maven.plugins:maven-dependency-plugin:3.8.1:build-classpath"


class Service:
    """The address leads to the leader, so that clients lose their connections with it."""

    def __init__(self, cluster, balancer):
        self._cluster, self._balancer = cluster, balancer
        balancer.only = cluster.wait_for_leader()
        self.url = f"redis://default:{cluster.password}@127.0.0.1:{balancer.address[1]}/0"

    def kill_leader(self):
        """Return without waiting for the election."""
        leader, self._balancer.only = self._balancer.only, None
        self._cluster.nodes[leader].kill()
        # These pools replace a connection that they find closed, but repeat no command.
        self._balancer.disconnect()


@pytest.fixture
def service(tmp_path):
    with ClusterProcesses(tmp_path, "--listen=resp=127.0.0.1:0") as cluster:
        ports = {name: node.address_of("resp")[1] for name, node in cluster.nodes.items()}
        with closing(Balancer(ports)) as balancer:
            for name in ports.keys() - {cluster.wait_for_leader()}:
                cluster.wait_until_current(name)
            yield Service(cluster, balancer)


@pytest.fixture(scope="module")
def class_path(tmp_path_factory):
    listing = tmp_path_factory.mktemp("java") / "class-path"
    resolve = [program("mvn"), "-q", "-B", CLASS_PATH_GOAL, f"-Dmdep.outputFile={listing}"]
    subprocess.run(resolve, cwd=JAVA, env=USER_VARIABLES, check=True)
    return listing.read_text()


@pytest.mark.timeout(600)
def test_a_session_of_spring_survives_a_failover(class_path, service):
    command = [program("java"), "-cp", class_path, JAVA / "Sessions.java", service.url]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as java:
        key = b"spring:session:sessions:" + java.stdout.readline().strip()
        with redis.Redis.from_url(service.url) as client:
            assert client.type(key) == b"hash"
            assert 3000 < client.ttl(key) <= 3600
        service.kill_leader()
        java.communicate(b"\n")
    assert java.returncode == 0


def flag(key, version, value):
    return {"key": key, "version": version, "on": False, "offVariation": 0, "variations": [value]}


def test_the_flags_of_launchdarkly_survive_a_failover(service):
    store = Redis.new_feature_store(service.url, caching=CacheConfig.disabled())
    values = {f"flag-{number}": number for number in range(1000)}
    store.init({FEATURES: {key: flag(key, 1, value) for key, value in values.items()}})
    store.upsert(FEATURES, flag("flag-1", 3, "new"))
    # In daemon mode and without events, the SDK connects to nothing but its store.
    config = Config("unused", feature_store=store, use_ldd=True, send_events=False)
    user = Context.create("ann")
    with LDClient(config) as client:
        service.kill_leader()
        assert client.variation("flag-1", user, None) == "new"
        store.upsert(FEATURES, flag("flag-1", 2, "stale"))
        store.upsert(FEATURES, flag("flag-2", 2, "later"))
        changed = {"flag-1": "new", "flag-2": "later"}
        assert client.all_flags_state(user).to_values_map() == values | changed


def test_a_token_bucket_of_throttled_keeps_its_count_through_a_failover(service):
    quota = per_duration(timedelta(days=1), limit=5, burst=5)
    bucket = Throttled(using="token_bucket", quota=quota, store=RedisStore(server=service.url))
    assert [bucket.limit("ann").state.remaining for _ in range(3)] == [4, 3, 2]
    service.kill_leader()
    assert [bucket.limit("ann").limited for _ in range(3)] == [False, False, True]
    assert bucket.peek("ann").remaining == 0
