"""What the user types is understood or refused, and text wraps without loss."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from vaylix_tui.facts.user_input import InputError, parse_address, parse_lifetime, password_start
from vaylix_tui.widgets.lines import line, wrapped


def test_a_lifetime_may_have_units():
    texts = {"90": 90, "10m": 600, "10 min": 600, "1h30m": 5400, "1.5H": 5400, "never": None}
    assert {text: parse_lifetime(text) for text in texts} == texts


@pytest.mark.parametrize("text", ["", "soon", "-5", "0", "0.5s", "10ms", "1h30", "²", "99999d"])
def test_anything_else_is_refused_as_a_lifetime(text):
    with pytest.raises(InputError):
        parse_lifetime(text)


def test_an_address_needs_a_host_and_a_port():
    assert (parse_address(" db4:9173 "), parse_address("[::1]:1")) == ("db4:9173", "[::1]:1")
    for text in ("", "db4", ":1", "db4:0", "db4:65536", "a b:1"):
        with pytest.raises(InputError, match="HOST:PORT"):
            parse_address(text)


@pytest.mark.parametrize(
    ("shown", "hidden"),
    [
        ("create user bob password ", "secret"),
        ('ALTER USER "b o b" PASSWORD ', "secret"),
        ("create user bob ", "pasword secret"),
        (" auth bob ", "secret"),
        ("create user bob passw", None),
        ("set password secret", None),
    ],
)
def test_the_password_of_a_command_line_is_found(shown, hidden):
    assert password_start(shown + (hidden or "")) == (hidden and len(shown))


@given(text=st.text("ab 語×[/", max_size=200), width=st.integers(8, 40))
def test_wrapped_text_fits_and_loses_nothing(text, width):
    lines = wrapped([line(text)], width)
    assert all(each.cell_len <= width for each in lines)
    assert "".join(each.plain for each in lines).replace(" ", "") == text.replace(" ", "")
