"""No text keeps the secret of a URL."""

import pytest

from vaylix_protocol import ErrorCode, without_credentials


@pytest.mark.parametrize(
    "rest",
    [
        "//ada:hunter2@db:6379/0",
        "//:hunter2@db",
        "//hunter2@db",
        "//ada:h@u/n#t?e,r'2@db",
        "//ada:12/hunter2@db",
        "//ada:correct horse  hunter2@db",
        "//:a hunter2 @db",
        "//ada:my pa/ss@db",
        "//ada:1234-my hunter2@db",
        "//ada@site:h@u hunter2@db:6379/0",
        "/ada:hunter2@db",
        "//db?ssl=true&password=hunter2",
        "//db/x?Token=hunter2",
        "//db/x?X-Amz-Signature=hunter2",
        "//db?key=hunter2",
        "//db,redis://ada:hunter2@db",
    ],
)
@pytest.mark.parametrize("form", ["{}", "invalid value '{}': try again", "--host={}, or none"])
def test_only_the_scheme_of_a_url_with_a_secret_stays(rest, form):
    assert without_credentials(form.format(f"redis:{rest}")) == form.format("redis://...")


@pytest.mark.parametrize(
    "text",
    [
        "vaylix://db1:9173,[::1]:9173?ssl=true&password_file=secret for ada@example.org",
        "syslog+tls://log:6514?ca=/ca.pem&cert=/own.pem&key=/own.key",
        "run `vaylix-client --url vaylix://db:9173 --user ada@example.org`",
        "'vaylix://db:9173' refuses 'ada@example.org'; try vaylix://HOST:PORT as a@b",
        "s3://bucket: access denied for ada@example.org",
        "see https://wiki.example.org: ask ada@example.org",
        "page:/search?keyword=*&design=1&passenger=2",
        "file:///backups/a@1 s3://bucket/a@1 C:/a:b@c",
        "write vaylix://[USER@]HOST[:PORT] or postgresql://USER:PASSWORD@HOST:PORT/DATABASE",
    ],
)
def test_a_text_without_a_secret_is_unchanged(text):
    assert without_credentials(text) == text


@pytest.mark.parametrize(
    "part", ["ab:/", "ab://x ", "a", "?a", "?", "/@", "'", "ab://x:y ", "'ab://x", "\\'ab:/"]
)
def test_a_long_text_takes_no_quadratic_time(part):
    text = "ab://" + part * (200_000 // len(part))
    assert without_credentials(text) == text


@pytest.mark.parametrize("rest", ["ada:1234 hunter2@db", "db?password=a hunter2", "a hunter2@db"])
def test_a_url_in_quotes_is_hidden_up_to_its_end(rest):
    assert without_credentials(f"'redis://{rest}' is no 'port'") == "'redis://...' is no 'port'"


def test_an_error_reply_has_no_secret():
    assert ErrorCode.QUOTA_EXCEEDED.reply("at ab://a:b@c").message == "at ab://..."
    assert "hunter2" not in ErrorCode.SERVER_IO_FAILED.message(err="ab://a:hunter2@c")
