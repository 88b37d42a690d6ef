"""A log reads and verifies every value that it has accepted."""

import hashlib
from enum import Enum
from http import HTTPStatus
from uuid import UUID

import pytest

import vaylix_audit as audit
from vaylix_audit import AuditEvent, AuditLog
from vaylix_audit.errors import BrokenChainError, InvalidEventError

SIGNER = audit.HmacSigner(bytes(32))
ID = UUID(int=0xABC)
IDS = ["req-42", "", None, 42, ID.hex, ID.bytes, str(ID).upper(), 'a"b', r"a\/b", "é\t"]
Outcome = Enum("Outcome", {"DENIED": 'said "no"'})


def append(path, **fields):
    with AuditLog.open(path, signer=SIGNER) as log:
        log.append([AuditEvent(event_type="login", timestamp_ms=1, **fields)])


def verified_event(path):
    """Append a second record, verify the log in each way, and return the first event."""
    append(path)
    lines = path.read_bytes().splitlines(keepends=True)
    assert audit.check_log(path, signer=SIGNER).head.sequence == 2
    assert [(c.first, c.last, c.problem) for c in audit.verify_copy(lines)] == [(1, 2, None)]
    records = audit.read_records(path, count=2)
    assert list(map(audit.encode_record, records)) == lines
    return records[0].event


@pytest.fixture
def path(tmp_path):
    return tmp_path / "audit.log"


@pytest.mark.parametrize("request_id", [*IDS, "a\nb", '","opcode":"X'])
def test_any_request_id_is_read_as_its_text(path, request_id):
    append(path, request_id=request_id)
    assert verified_event(path).request_id == format(request_id)


@pytest.mark.parametrize("status", [HTTPStatus.OK, Outcome.DENIED])
def test_a_status_of_another_enum_keeps_its_value(path, status):
    append(path, status=status)
    assert verified_event(path).status.value == str(status.value)


def test_a_status_that_is_no_enum_is_refused(path):
    with pytest.raises(InvalidEventError, match="not an AuditStatus"):
        append(path, status="ok")


@pytest.mark.parametrize(
    ("fields", "what"),
    [
        ({"details": {"replicas": 3}}, "details['replicas'] of the event is 3, which is not a str"),
        ({"details": {3: "replicas"}}, "a name in details of the event is 3"),
        ({"username": b"ann"}, "username of the event is b'ann'"),
        ({"opcode": None}, "opcode of the event is None"),
        ({"latency_ms": 0.5}, "latency_ms of the event is 0.5"),
    ],
)
def test_the_error_for_a_wrong_type_names_the_field_and_not_the_file_system(path, fields, what):
    with pytest.raises(InvalidEventError) as raised:
        append(path, **fields)
    assert str(raised.value).startswith(f"invalid storage operation: {what}")
    assert raised.value.code == "ENG-011"


def test_details_may_begin_like_a_record(path):
    append(path, details={"audit_version": "1"})
    assert verified_event(path).details == {"audit_version": "1"}


@pytest.mark.parametrize(("request_id", "status"), [*((each, "ok") for each in IDS), (ID, '"')])
def test_a_record_without_escapes_opens_unless_it_was_changed(path, request_id, status):
    start = f'{{"audit_version":1,"sequence":1,"previous_hash":"{"0" * 64}",'
    end = (
        '"hash_algorithm":"sha256","timestamp_ms":1,"connection_id":0,"peer":null,"username":"ann",'
        f'"request_id":"{request_id}","opcode":"GET","status":"{status}","error_code":null,'
        '"latency_ms":0,"event_type":"login","details":{}}'
    )
    digest = hashlib.sha256((start + end).encode()).hexdigest()
    line = f'{start}"event_hash":"{digest}",{end}\n'.encode()
    path.write_bytes(line.replace(b"ann", b"bob"))
    with pytest.raises(BrokenChainError):
        append(path)
    path.write_bytes(line)
    event = verified_event(path)
    assert (str(event.request_id), event.status.value) == (format(request_id), status)


def test_a_clock_may_return_a_float(path):
    AuditLog.open(path, signer=SIGNER, now_ms=lambda: 7.5).close()
    checkpoints = audit.checkpoints_path(path)
    signed = checkpoints.read_bytes().partition(b',"signature":')[0]
    assert b'"timestamp_ms":7,' in signed
    # As earlier releases wrote it.
    signed = signed.replace(b":7,", b":7.5,")
    signature = SIGNER.sign(b"vaylix audit checkpoint\n%b}" % signed).hex().encode()
    checkpoints.write_bytes(b'%b,"signature":"%b"}\n' % (signed, signature))
    assert audit.check_log(path, signer=SIGNER).checkpoint.timestamp_ms == 7


def test_a_path_may_be_a_string(path):
    name = str(path)
    append(name)
    assert audit.verify_file(name).head == audit.check_log(name, signer=SIGNER).head
    assert len(audit.read_records(name, count=5)) == 1
    assert audit.read_lines(name, after=0, last=1) == (1, path.read_bytes().splitlines())
    assert audit.finished_logs(name) == []
    assert audit.checkpoints_path(name).is_file()
