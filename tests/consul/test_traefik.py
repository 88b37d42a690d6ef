"""Traefik with its routes in a cluster that loses its leaders."""

from base64 import b64encode
from functools import partial

from support.consul_programs import Http, until
from vaylix_server.testing import free_ports

ROUTERS = "traefik/http/routers"


def test_traefik_sees_each_change_and_each_delete(cluster, haproxy, programs, new_token):
    traefik, paths = Http(*free_ports(1)), {}

    def write(*request):
        # A write that meets an election can fail; all of these can be repeated.
        until(lambda: haproxy.ask(*request).status == 200)

    def route(name, path):
        paths[name] = path
        fields = {"rule": f"Path(`{path}`)", "service": "ping@internal", "entrypoints/0": "traefik"}
        operations = [
            {"Verb": "set", "Key": f"{ROUTERS}/{name}/{field}", "Value": encoded(value)}
            for field, value in fields.items()
        ]
        write("PUT", "/v1/txn", [{"KV": each} for each in operations])

    def delete(name):
        del paths[name]
        write("DELETE", f"/v1/kv/{ROUTERS}/{name}/?recurse")

    def is_current():
        reply = traefik.ask("GET", "/api/http/routers")
        routers = reply.json() if reply.status == 200 else []
        rules = {each["name"]: each["rule"] for each in routers if each["provider"] == "consul"}
        expected = {f"{name}@consul": f"Path(`{path}`)" for name, path in paths.items()}
        statuses = {traefik.ask("GET", path).status for path in paths.values()}
        return (rules, statuses) == (expected, {200})

    route("r0", "/0")
    programs.start(
        *("traefik", "traefik", "--api.insecure", "--api.dashboard=false", "--ping"),
        *("--global.checkNewVersion=false", "--global.sendAnonymousUsage=false"),
        f"--entryPoints.traefik.address={traefik.address}",
        "--providers.providersThrottleDuration=10ms",
        f"--providers.consul.endpoints={haproxy.address}",
        f"--providers.consul.token={new_token('traefik', 'traefik*', rights=['read'])}",
    )
    until(is_current)
    for number in range(1, 6):
        changes = [
            partial(route, f"r{number}", f"/{number}"),
            partial(route, f"r{number}", f"/{number}/moved"),
            # Deleting the oldest keys keeps the highest revision, deleting the newest lowers it.
            partial(delete, f"r{number - 1}"),
            partial(route, "brief", "/brief"),
            partial(delete, "brief"),
        ]
        for position, change in enumerate(changes, 1):
            if position == number:
                cluster.kill_leader(during_election=change)
            else:
                change()
            until(is_current)
        assert traefik.ask("GET", "/brief").status == 404


def encoded(text):
    return b64encode(text.encode()).decode()
