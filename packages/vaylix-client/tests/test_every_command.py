"""The methods of the client and the toy server agree with the record of every command."""

import inspect

import pytest

from vaylix_client import Call, Client
from vaylix_client._commands.admin_commands import AdminCommands
from vaylix_client._commands.command import command
from vaylix_client._commands.data_commands import DataCommands
from vaylix_client.contexts import reads_only
from vaylix_client.testing import ToyServer
from vaylix_protocol import COMMAND_TYPES, Decr, Incr, Set, reply_kind_of


def sample(parameter):
    """An argument of the type that the parameter wants."""
    kind = str(parameter.annotation)
    if "Mapping" in kind:
        return {"k": "v"}
    return 1 if kind.startswith(("int", "Lifetime")) else "1"


def sample_call(method):
    wanted = inspect.signature(method).parameters.values()
    return method(*(sample(one) for one in wanted if one.default is one.empty))


METHODS = [
    method
    for name in sorted({*vars(DataCommands), *vars(AdminCommands)})
    if isinstance(method := getattr(Client, name), command)
]


@pytest.mark.parametrize("method", METHODS, ids=lambda method: method.__name__)
def test_a_context_that_only_reads_allows_what_a_client_may_repeat(method):
    call = sample_call(method)
    assert reads_only(call.command) == call.reads_only


def test_the_toy_server_answers_every_queueable_command_with_the_kind_of_its_record():
    calls = [sample_call(method) for method in METHODS]
    # No method sends these, since they drop the expiry.
    calls += [Call(Incr(b"1"), repr), Call(Decr(b"1"), repr)]
    queueable = [call for call in calls if call.command.spec.queueable]
    assert {type(call.command) for call in queueable} == {
        kind for kind in COMMAND_TYPES.values() if kind.spec.queueable
    }
    for call in queueable:
        store = ToyServer().store
        store.apply(Set(b"1", b"1"))
        reply = store.apply(call.command)
        assert reply.kind is reply_kind_of(call.command), call.command
        call.decode(reply)
