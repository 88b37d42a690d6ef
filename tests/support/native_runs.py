"""Runs of the native path, for tests of the write path that have no session."""

from vaylix_server.state.keyspace_payload import encode_items
from vaylix_storage import encoded
from vaylix_storage.operations import is_write

LARGE = 2**24
EVERY_KEY = ((b"",), None)


def hold_natively(run, commands):
    """Put commands into an empty run as a session does: as a span, where there is one."""
    span = admit(commands) if encoded.IS_NATIVE else None
    if span is not None and span.count == len(commands):
        run.hold(span, span.count, span.write_count, None, 0)
        return
    for command in commands:
        if is_write(command):
            run.add_write(bytes(16), command, 10)
        else:
            run.add_read(bytes(16), command)


def results_of(run, results):
    """Return what the owner of a run has got, as objects."""
    return list(encoded.decode_results(run.encoded_results) if run.encoded_results else results)


def admit(commands, reply_bytes_max=LARGE):
    admission = encoded.Admission(
        key_bytes_max=1024,
        value_bytes_max=LARGE,
        batch_keys_max=256,
        queue_max=256,
        guards_max=256,
        command_bytes_max=LARGE,
        reply_bytes_max=reply_bytes_max,
        readable=EVERY_KEY,
        writable=EVERY_KEY,
        value_weight=1,
        weight_bytes=1024,
    )
    return admission.take(encode_items(list(commands)), 0, LARGE, 0, False)
