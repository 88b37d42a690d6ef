"""The rules for port commands on which protocol, storage and server must agree."""

import pytest

import vaylix_protocol as vtp
from support.native_runs import admit
from vaylix_protocol import port_commands as port
from vaylix_protocol.testing import ConnectedPair
from vaylix_storage import commands as log
from vaylix_storage import encoded

COMMANDS = (
    port.Append(b"k", b"v"),
    port.SetRange(b"k", b"v", 1),
    port.ExpireIf(b"k", 1, False, port.ExpireCondition.NX),
    port.Stat((b"k",)),
    port.StrLen(b"k"),
    port.MapSet(b"k", (b"f", b"v"), False),
    port.MapDel(b"k", (b"f",)),
    port.MapAdd(b"k", b"f", 1),
    port.MapGet(b"k", ()),
    port.MapLen(b"k"),
    port.ExecEach((), (), names=()),
)


def test_vtp2_refuses_to_send_each_port_command():
    exported = [getattr(port, name) for name in port.__all__]
    assert {*map(type, COMMANDS)} == {each for each in exported if hasattr(each, "opcode")}
    client = ConnectedPair().client
    for command in COMMANDS:
        with pytest.raises(vtp.LocalProtocolError, match=type(command).__name__) as raised:
            client.send_request(bytes(16), command)
        assert raised.value.error_code.code == "TRN-004"
    assert client.send_request(bytes(16), vtp.SetNx(b"k", b"v"))


@pytest.mark.skipif(not encoded.IS_NATIVE, reason="no native module, or VAYLIX_PURE is set")
@pytest.mark.parametrize("excess", [0, 1])
def test_the_native_executor_has_the_reply_limit_of_the_protocol(excess):
    transaction = log.ExecEach((log.GetDel(b"k"),))
    bounded = log.Bounded(transaction, port.EXEC_EACH_REPLY_BYTES_MAX + excess)
    assert (admit([bounded], reply_bytes_max=4096) is None) == bool(excess)
