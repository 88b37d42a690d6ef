"""Text files in the encodings and with the line ends that editors and shells write."""

import io

import pytest

from vaylix_protocol.text_files import TextFileError, read_secret, read_text, read_toml, text_stream

TEXT = 'a = 1\nb = "Zürich"\n'
MARKED = ["utf-8", "utf-16-le", "utf-16-be"]


class Dripping(io.BytesIO):
    """A pipe that delivers one byte at a time."""

    def readinto(self, buffer):
        return super().readinto(memoryview(buffer)[:1])


@pytest.mark.parametrize("encoding", MARKED)
@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("source", [io.BytesIO, Dripping])
def test_a_saved_text_reads_the_same_in_every_usual_spelling(encoding, line_end, source):
    data = ("\ufeff" + TEXT.replace("\n", line_end)).encode(encoding)
    assert text_stream(io.BufferedReader(source(data))).read() == TEXT


@pytest.mark.parametrize("encoding", MARKED)
def test_a_configuration_file_of_windows_is_read(encoding):
    data = ("\ufeff" + TEXT.replace("\n", "\r\n")).encode(encoding)
    assert read_toml(io.BytesIO(data), "f") == {"a": 1, "b": "Zürich"}


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        (TEXT.encode("cp1252"), r"f is not valid UTF-8 \(line 2\); save it as UTF-8"),
        (b"\xff\xfea\x00\n\x00b", r"not valid UTF-16 \(line 2\)"),
        (b"\xff", r"not valid UTF-16 \(line 1\)"),
        ("a = 1\n".encode("utf-16-le"), "NUL characters"),
        (TEXT.encode("utf-32"), "NUL characters"),
    ],
)
def test_what_is_no_marked_encoding_is_refused_with_the_cause(data, cause):
    with pytest.raises(TextFileError, match=cause):
        read_toml(io.BytesIO(data), "f")


def test_a_configuration_file_at_its_limits_is_read():
    peers = ",".join(f"n{number}=10.0.0.{number}:9173" for number in range(200))
    text = f'{"a." * 16}a = 1\nnumber = {"9" * 1000}\npeers = "{peers}"\n#'
    table = read_toml(io.BytesIO(text.encode().ljust(1024 * 1024, b"-")), "f")
    assert (table["number"], table["peers"]) == (10**1000 - 1, peers)


@pytest.mark.parametrize("end", ["", "\n", "\r\n", "\r", "\nnext line"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_password_is_the_first_line(encoding, end):
    assert read_secret(io.BytesIO(f"Meadow 42!{end}".encode(encoding)), "f") == "Meadow 42!"


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        (b"", "f is empty"),
        (b"\xef\xbb\xbf", "f is empty"),
        (b"\nlate", "f is empty"),
        (b" \n", "f is empty"),
        (b"Meadow-42! \r\n", "begins or ends with white space"),
        (b"\tMeadow-42!", "begins or ends with white space"),
    ],
)
def test_an_ambiguous_password_is_refused_and_not_shown(data, cause):
    with pytest.raises(TextFileError, match=cause) as caught:
        read_secret(io.BytesIO(data), "f")
    assert "Meadow" not in str(caught.value)


def test_a_text_is_read_whole_up_to_its_limit():
    assert read_text(io.BytesIO("a\r\nb".encode("utf-16")), "the file") == "a\r\nb"
    with pytest.raises(TextFileError, match="the file is larger than 16 MiB"):
        read_text(io.BytesIO(b"a" * (2**24 + 1)), "the file")
