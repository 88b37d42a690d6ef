from __future__ import annotations

from traceback import format_exception

import pytest

from vaylix_client import blocking
from vaylix_client._base.settings import ConnectOptions, resolve
from vaylix_client.errors import ConfigurationError
from vaylix_client.url import parse_url


@pytest.mark.parametrize(
    ("text", "host", "port"),
    [
        ("vaylix://", "127.0.0.1", 9173),
        ("vaylix://db", "db", 9173),
        ("vaylix://db:1", "db", 1),
        ("vaylix://[::1]:7", "::1", 7),
        ("vaylix://u:p@db:65535/?", "db", 65535),
    ],
)
def test_host_and_port_have_defaults(text: str, host: str, port: int) -> None:
    url = parse_url(text)
    assert (url.host, url.port) == (host, port)


def test_credentials_are_percent_decoded() -> None:
    url = parse_url("vaylix://al%40ice:p%3Aw%2F%20d@db")
    assert (url.user, url.password) == ("al@ice", "p:w/ d")


def test_a_written_empty_password_is_empty_and_an_absent_one_is_not_there() -> None:
    assert parse_url("vaylix://bob:@db").password == ""
    assert parse_url("vaylix://bob@db").password is None
    assert parse_url("vaylix://:pw@db").user is None


def test_the_query_is_form_decoded_and_choices_have_any_case() -> None:
    url = parse_url("vaylix://db?ca_cert=%2FA+b.pem&output=JSON&ssl=TRUE&ssl=true&compression=None")
    assert (url.ca_cert, url.output, url.tls, url.compression) == ("/A b.pem", "json", True, False)
    url = parse_url("vaylix://db?auth=False&recover=false")
    assert (url.tls, url.authenticate, url.recover) == (False, False, False)


@pytest.mark.parametrize(
    ("tail", "message"),
    [
        *((tail, "no numbered databases") for tail in ("/1", "/0", "/hunter2", "?db=1", ",b/1")),
        ("#hunter2", "has a fragment"),
        ("?password=hunter2", "unknown parameter 'password'; use only ssl, auth,"),
        ("?hunter2", "a parameter without a value"),
        ("?a%1B%0A=1", r"'a\\x1b\\n'"),
        *(
            (f"?{query}", "ssl=true for TLS")
            for query in (
                "tls=true",
                "tls",
                "SSL=true",
                "sslmode=require",
                "auth=true&amp;ssl=true",
            )
        ),
        *(
            (f"?{name}={value}", f"write {name}=true or {name}=false")
            for name in ("ssl", "auth", "recover")
            for value in ("yes", "0", "", "true ", "tru\u0435", "hunter2")
        ),
        ("?compression=lz4", "write compression=none or compression=zstd"),
        ("?output=hunter2", "write output=plain or"),
        ("?ssl=false&ssl=true", "two values for ssl"),
        ("?ca_cert=hunter2&ca_cert=b", "two values for ca_cert"),
    ],
)
def test_what_a_client_would_ignore_is_refused_without_its_value(tail: str, message: str) -> None:
    url = f"vaylix://ada:hunter2@db{tail}"
    with pytest.raises(ConfigurationError, match=message) as caught:
        blocking.Pool(url)
    assert caught.value.code == "CLI-008"
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize(
    "text",
    [
        "vaylix://u:p@",
        "vaylix://u:p@:9173",
        "vaylix://db:70000",
        "vaylix://db:x",
        "vaylix://[::1",
        "vaylix://%ff@db",
        "db:9173x/",
        "",
    ],
)
def test_a_url_that_does_not_parse_is_cli_003(text: str) -> None:
    with pytest.raises(ConfigurationError) as caught:
        parse_url(text)
    if text.startswith("vaylix"):
        assert caught.value.code == "CLI-003"
        assert str(caught.value).startswith("[CLI-003] Invalid Address: invalid URL: ")


@pytest.mark.parametrize("character", ["/", "#", "?", "[", "?ssl=", "\u2100"])
def test_a_password_that_is_not_encoded_is_never_shown(character: str) -> None:
    for password in (
        f"hunter2{character}ff2024",
        f"2024{character}hunter2",
        f"a@b{character}hunter2=1",
    ):
        with pytest.raises(ConfigurationError, match="percent-encode") as caught:
            parse_url(f"vaylix://app:{password}@db:9173")
        # The traceback may be logged, too.
        shown = "".join(format_exception(caught.value))
        assert "hunter2" not in shown
        assert "2024" not in shown


def test_an_at_sign_in_the_query_is_no_password() -> None:
    assert parse_url("vaylix://db?ca_cert=/home/al@ice/ca.pem").host == "db"
    assert parse_url("vaylix+unix:///home/al@ice/s").socket_path == "/home/al@ice/s"


@pytest.mark.parametrize("text", ["vaylix://[fe80::1%25eth0]:7", "vaylix://[fe80::1%eth0]:7"])
def test_the_zone_of_an_address_is_decoded(text: str) -> None:
    settings = resolve(text, {})
    assert (settings.host, settings.address) == ("fe80::1%eth0", "[fe80::1%eth0]:7")
    assert settings.tls_name == "fe80::1", "no certificate names a zone"


def test_a_local_socket_is_a_path_and_needs_no_login() -> None:
    settings = resolve("vaylix+unix:///var/lib/my%20data/server.sock", {})
    assert settings.address == settings.socket_path == "/var/lib/my data/server.sock"
    assert not settings.authenticate
    assert resolve("vaylix+unix://al:pw@/s", {}).authenticate
    for text in ("vaylix+unix://var/server.sock", "vaylix+unix:", "vaylix+unix:///s?ssl=true"):
        with pytest.raises(ConfigurationError, match=r"three slashes|no TLS"):
            resolve(text, {})


def test_a_url_from_a_file_may_have_a_mark_and_a_line_end() -> None:
    assert parse_url("\ufeffvaylix://bob:pw@db\r\n") == parse_url("vaylix://bob:pw@db")


def test_another_scheme_is_cli_008() -> None:
    with pytest.raises(ConfigurationError) as caught:
        parse_url("redis://db")
    assert caught.value.code == "CLI-008"
    assert "unsupported URL scheme; write HOST:PORT or vaylix://" in caught.value.message


@pytest.mark.parametrize("text", ["db:7", "vaylix:7", "10.0.0.1:7", "[::1]:7", "a:7,b?ssl=true"])
def test_an_address_with_a_port_needs_no_scheme(text: str) -> None:
    assert parse_url(text) == parse_url(f"vaylix://{text}")


@pytest.mark.parametrize("text", ["", "9173", "s3cret", "ada:s3cret@db:7", "db:s3cret"])
def test_other_text_without_a_scheme_is_told_what_to_write(text: str) -> None:
    with pytest.raises(ConfigurationError, match="write HOST:PORT or vaylix://") as caught:
        parse_url(text)
    assert "s3cret" not in str(caught.value)


@pytest.mark.parametrize(
    ("url", "options", "tail"),
    [
        ("vaylix://db", {"ca_cert": "x"}, "tls_ca_cert requires ssl=true or --ssl"),
        (None, {"ca_cert": "x"}, "tls_ca_cert requires --ssl"),
        (
            "vaylix://db?client_key=k",
            {},
            "tls client certificate options require ssl=true or --ssl",
        ),
        (
            "vaylix://db?ssl=true",
            {"client_cert": "c"},
            "tls_client_cert and tls_client_key must be provided together",
        ),
        # Of several faults, the first in this order is reported.
        (None, {"ca_cert": "x", "client_cert": "c"}, "tls_ca_cert requires --ssl"),
        (
            None,
            {"connect_timeout_seconds": 0},
            "connect_timeout_seconds must be positive and at most 1000000",
        ),
        (
            None,
            {"call_timeout_seconds": -1},
            "call_timeout_seconds must be positive and at most 1000000, or None",
        ),
        (None, {"in_flight_max": 0}, "in_flight_max must be between 1 and 32768"),
        (None, {"in_flight_max": 32769}, "in_flight_max must be between 1 and 32768"),
        (None, {"retry_reads": -1}, "retry_reads must not be negative"),
        (
            None,
            {"late_reply_seconds": 0},
            "late_reply_seconds must be positive and at most 1000000",
        ),
    ],
)
def test_options_that_make_no_sense_are_cli_008(
    url: str | None, options: ConnectOptions, tail: str
) -> None:
    with pytest.raises(ConfigurationError) as caught:
        resolve(url, options)
    assert caught.value.code == "CLI-008"
    assert caught.value.message == f"invalid client configuration: {tail}"


@pytest.mark.parametrize("seconds", [0.0, 1_000_001, float("inf"), float("nan")])
def test_times_that_no_system_call_can_wait_for_are_refused(seconds: float) -> None:
    options: list[ConnectOptions] = [
        {"connect_timeout_seconds": seconds},
        {"call_timeout_seconds": seconds},
        {"late_reply_seconds": seconds},
    ]
    for one in options:
        with pytest.raises(ConfigurationError, match="must be positive and at most 1000000"):
            resolve(None, one)


def test_options_win_over_the_url_and_switches_add_up() -> None:
    settings = resolve("vaylix://bob:one@db?auth=false", {"user": "eve", "compression": False})
    assert (settings.user, settings.password) == ("eve", "one")
    assert not settings.authenticate
    assert not settings.compression
    default = resolve(None, {})
    assert (default.user, default.password, default.tls) == ("vaylix", "vaylix", None)


def test_the_password_is_not_part_of_the_representation() -> None:
    assert "hunter2" not in repr(resolve("vaylix://a:hunter2@db", {}))
    assert "hunter2" not in repr(parse_url("vaylix://a:hunter2@db"))


@pytest.mark.parametrize(
    ("url", "options", "is_asked_for"),
    [
        ("vaylix://db", {}, True),
        ("vaylix://localhost:1,db:2", {}, True),
        (None, {}, False),
        ("vaylix://localhost", {}, False),
        ("vaylix://127.0.0.2:1,[::1]:2", {}, False),
        ("vaylix+unix:///run/server.sock", {}, False),
        ("vaylix://localhost", {"compression": True}, True),
        ("vaylix://localhost?compression=zstd", {}, True),
        ("vaylix://localhost?compression=none", {"compression": True}, False),
    ],
)
def test_a_server_on_this_machine_is_asked_for_compression_only_on_request(
    url, options, is_asked_for
) -> None:
    assert resolve(url, options).compression is is_asked_for
