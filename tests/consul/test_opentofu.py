"""OpenTofu with its state in a cluster. `terraform_data` is built in, so it needs no download."""

import random

import pytest

from support.consul_programs import WAIT_SECONDS, until

BACKEND = """
terraform {
  backend "consul" {
    address = "%s"
    path    = "%s/state"
  }
}
output "text" { value = file("text") }
"""
SLOW_RESOURCE = """
resource "terraform_data" "slow" {
  provisioner "local-exec" {
    command = "touch begun; until [ -e finish ]; do sleep 0.1; done"
  }
}
"""
APPLY = ("tofu", "apply", "-auto-approve", "-no-color")


@pytest.fixture
def initialize(haproxy, programs, new_token):
    """Sets up a project, and returns the variables for its commands."""

    def run(name, text, resources=""):
        variables = {"CONSUL_HTTP_TOKEN": new_token(name, f"{name}/*", "@consul/*")}
        (programs.home / "main.tf").write_text(BACKEND % (haproxy.address, name) + resources)
        (programs.home / "text").write_text(text)
        programs.run("tofu", "init", **variables)
        return variables

    return run


def test_the_state_lock_of_opentofu_holds_while_leaders_are_killed(
    cluster, haproxy, programs, initialize
):
    variables = initialize("locked", "applied", SLOW_RESOURCE)
    holder = programs.start("holder", *APPLY, **variables)
    until((programs.home / "begun").exists)
    session = haproxy.entry("locked/state/.lock")["Session"]

    for _ in range(3):
        cluster.kill_leader()
        refusal = programs.run("tofu", "plan", "-no-color", code=1, **variables)
        assert "Error acquiring the state lock" in refusal
        assert "OperationTypeApply" in refusal
        assert haproxy.entry("locked/state/.lock")["Session"] == session

    (programs.home / "finish").touch()
    assert holder.wait(WAIT_SECONDS) == 0
    assert "No changes" in programs.run("tofu", "plan", **variables)


def test_opentofu_splits_a_state_that_is_too_large_for_one_key(haproxy, programs, initialize):
    text = random.Random(0).randbytes(600_000).hex()
    variables = initialize("large", text)
    programs.run("tofu", "workspace", "new", "staging", **variables)
    programs.run(*APPLY, **variables)

    assert len(haproxy.ask("GET", "/v1/kv/large/state-env:staging/?keys").json()) >= 3
    assert programs.run("tofu", "output", "-raw", "text", **variables) == text
    assert "* staging" in programs.run("tofu", "workspace", "list", **variables)
