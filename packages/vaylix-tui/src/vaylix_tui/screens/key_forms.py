"""The forms that create a key and edit a value. Neither overwrites what the user has not seen."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

import vaylix_protocol as vtp
from vaylix_tui.context import subject
from vaylix_tui.facts.listings import shown_key
from vaylix_tui.facts.text import fit, size
from vaylix_tui.facts.user_input import InputError, parse_lifetime, required
from vaylix_tui.screens.form import Field, Form

if TYPE_CHECKING:
    from vaylix_tui.nodes.keys import KeyState
    from vaylix_tui.screens.base import ScreenContext


LIFETIME_HINT: Final = "For example 90, 10m, 1h30m, 7d, or never."
_HASH_REMEDY: Final = "Change its fields with HSET on the Redis port."
_EDITED_BYTES_MAX: Final = 64 * 1024
# The editor would draw these raw, or save them as other line ends.
_NOT_EDITABLE: Final = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u2028\u2029]")


def new_form(console: ScreenContext) -> Form:
    """Return the form that creates a key, unless it exists."""

    async def submit(key: str, lifetime: str, value: str) -> bool:
        seconds = parse_lifetime(lifetime) if lifetime.strip() else None
        command = vtp.Set(
            required(key, "the name of the key").encode(),
            value.encode(),
            condition=vtp.SetCondition.NX,
            expiration=None if seconds is None else vtp.Expiration(vtp.TimeUnit.SECONDS, seconds),
        )
        title = f"Create {key}"
        reply = await console.operations.attempt(console.leader_node, command, title)
        if reply == vtp.Bool(value=False):
            console.say("")
            raise InputError(f"Not saved: {key} exists. Choose another name, or edit it with e.")
        console.operations.report_done(title)
        return True

    fields = (
        Field("Key"),
        Field("Lifetime", hint=f"{LIFETIME_HINT} Empty is never."),
        Field("Value", is_multiline=True),
    )
    return Form(f"New key in {subject(console)}", fields, submit)


def edit_form(console: ScreenContext, state: KeyState) -> Form:
    """Return the form that replaces a value if its revision is unchanged; or raise `InputError`."""
    if state.fields is not None:
        raise InputError(f"This key is a hash. {_HASH_REMEDY}")
    if state.revision is None:
        raise InputError(
            "Editing needs a revision to guard the save, and the server gives none now."
            " :set overwrites without a guard."
        )
    key, revision, title = state.key, state.revision, f"Edit {shown_key(state.key)}"

    async def submit(text: str) -> bool:
        nonlocal revision
        node, write = console.leader_node, vtp.Set(key, text.encode(), keep_ttl=True)
        must_confirm = console.settings.is_critical
        if node and must_confirm and not await console.operations.consented(node, write, title):
            return False
        guarded = vtp.Atomic((vtp.RevisionGuard(key, revision),), (write,))
        reply = await console.operations.attempt(console.leader_node, guarded, title)
        assert isinstance(reply, vtp.AtomicResult)
        if not reply.succeeded:
            console.say("")
            if reply.items[0].kind:
                raise InputError(f"CONFLICT, not saved: the key is a hash now.\n{_HASH_REMEDY}")
            # The user has now seen this state, so the next save is guarded by it.
            revision = reply.items[0].revision
            raise InputError(_conflict(reply.items[0]))
        console.operations.report_done(title)
        return True

    hint = (
        f"Saved only if nobody has changed it since revision {revision}."
        " The expiry stays; t in the list sets it."
    )
    field = Field("Value", _editable(state.value or b""), hint, is_multiline=True)
    return Form(title, (field,), submit)


def _editable(value: bytes) -> str:
    remedy = "Write it with vaylix-client --value-file."
    if len(value) > _EDITED_BYTES_MAX:
        raise InputError(f"The editor holds at most {size(_EDITED_BYTES_MAX)}. {remedy}")
    text = value.decode(errors="replace")
    if text.encode() != value or _NOT_EDITABLE.search(text):
        raise InputError(f"This value is binary or has control characters. {remedy}")
    return text


def _conflict(item: vtp.Item) -> str:
    if item.value is None:
        return (
            "CONFLICT, not saved: the key was deleted or has expired meanwhile.\n"
            "ctrl+s creates it again, without an expiry; esc discards your text."
        )
    present = fit(item.value[:800].decode(errors="replace").replace("\n", " "), 200)
    return (
        f"CONFLICT, not saved: the key has changed meanwhile. At revision {item.revision} it is:\n"
        f"{present}\n"
        "ctrl+s overwrites that with your text; esc discards your text."
    )
