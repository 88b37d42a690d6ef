"""The store of vaylix-s3 against a real S3 server, also through a proxy that fails."""

import errno
import http.client
import os
import random
import ssl
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
import trustme

from support.cycles import cyclic_garbage
from vaylix_server.interfaces import PermanentStoreError
from vaylix_server.testing import BACKUP_STORE_CHECKS, free_ports

MIB = 2**20


class Relay(BaseHTTPRequestHandler):
    def relay(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        request = f"{self.command} {self.path}"
        if any(name.lower().startswith("x-amz-checksum-") for name in self.headers):
            request += " with checksum"
        self.server.requests.append(request)
        if fault := self.server.fault(request):
            status, content = fault
            headers = [("Content-Length", str(len(content)))]
        else:
            upstream = http.client.HTTPConnection("127.0.0.1", self.server.upstream, timeout=60)
            upstream.request(self.command, self.path, body, dict(self.headers))
            response = upstream.getresponse()
            status, headers, content = response.status, response.getheaders(), response.read()
            upstream.close()
        self.send_response_only(status)
        for name, value in headers:
            if name.lower() != "transfer-encoding":
                self.send_header(name, value)
        self.end_headers()
        # The client does not read every response.
        with suppress(ConnectionError):
            self.wfile.write(content)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = relay  # noqa: N815


@pytest.fixture
def proxy(s3_port, monkeypatch):
    """Record the requests; `fault` may answer one with a status and a body."""
    with ThreadingHTTPServer(("127.0.0.1", 0), Relay) as server:
        server.socket.listen(64)
        server.upstream, server.requests, server.fault = s3_port, [], lambda _: None
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{server.server_port}")
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


def count(proxy, *words):
    return sum(all(word in request for word in words) for request in proxy.requests)


def mebibytes(number):
    return (random.Random(seed).randbytes(MIB) for seed in range(number))


@pytest.mark.parametrize("check", BACKUP_STORE_CHECKS)
def test_the_store_passes_the_checks(check, open_store, url):
    check(open_store(url))


def test_a_listing_has_all_pages_and_nothing_of_a_longer_prefix(open_store, url, proxy):
    store, names = open_store(url), [f"a/{number:04}" for number in range(2100)]
    open_store(f"{url}-other").put("a/other", [b"x"])
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda name: store.put(name, [b"x"]), names))
    assert sorted(file.name for file in store.list("")) == names
    assert count(proxy, "continuation-token") == 2


@pytest.mark.parametrize(("size", "parts"), [(5, 0), (6, 2), (10, 2), (23, 5)])
def test_only_a_large_file_is_sent_in_parts(open_store, url, proxy, size, parts):
    store = open_store(url)
    store.put("file", mebibytes(size))
    assert count(proxy, "partNumber") == parts
    assert b"".join(store.get("file")) == b"".join(mebibytes(size))


def test_a_large_file_takes_little_memory(url):
    program = """
import os, re, sys, vaylix_s3
def peak():
    return int(re.search(r"VmHWM:\\s*(\\d+)", open("/proc/self/status").read())[1]) >> 10
before = peak()
store = vaylix_s3.vaylix_backup_stores()[0].open(sys.argv[1])
store.put("file", (os.urandom(2**20) for _ in range(300)))
print(sum(map(len, store.get("file"))) >> 20, peak() - before)
"""
    size, grown = map(int, subprocess.check_output([sys.executable, "-c", program, url]).split())
    assert size == 300
    assert grown < 60


def test_an_upload_is_aborted_when_its_source_fails(open_store, url, proxy):
    def failing():
        yield from mebibytes(11)
        raise KeyError

    with pytest.raises(KeyError):
        open_store(url).put("file", failing())
    assert count(proxy, "DELETE", "uploadId") == 1


def test_an_upload_is_aborted_when_a_part_is_refused(open_store, url, proxy):
    proxy.fault = lambda request: "partNumber=2" in request and (507, b"<Code>Full</Code>")
    store, source = open_store(url), mebibytes(100)
    with pytest.raises(OSError, match=r"507.*Full"):
        store.put("file", source)
    assert (count(proxy, "partNumber=2"), count(proxy, "DELETE", "uploadId")) == (5, 1)
    assert next(source, None), "the whole source was read"
    assert list(store.list("")) == []


@pytest.mark.parametrize(("size", "status"), [(1, 403), (12, 403), (12, 400), (16, None)])
def test_a_failed_upload_frees_its_parts(open_store, url, proxy, monkeypatch, size, status):
    """Status 400 causes a second attempt. The largest file fails in the calling thread."""
    monkeypatch.setattr("vaylix_s3._store.PARTS_MAX", 3)
    proxy.fault = lambda request: status and request.startswith("PUT") and (status, b"")
    store = open_store(url)
    with cyclic_garbage() as garbage, suppress(OSError):
        store.put("file", mebibytes(size))
    assert list(store.list("")) == []
    assert not garbage


def test_a_file_may_have_as_many_parts_as_s3_allows(open_store, url, monkeypatch):
    monkeypatch.setattr("vaylix_s3._store.PARTS_MAX", 2)
    store = open_store(url)
    store.put("largest", mebibytes(10))
    with pytest.raises(OSError, match="more than 2 parts"):
        store.put("larger", [*mebibytes(10), b"x"])
    assert [file.name for file in store.list("")] == ["largest"]


def test_each_request_is_repeated_after_a_server_error(open_store, url, proxy):
    proxy.fault = lambda _: len(proxy.requests) % 2 and (503, b"<Code>SlowDown</Code>")
    store = open_store(url)
    for size in (1, 6):
        store.put("file", mebibytes(size))
        assert b"".join(store.get("file")) == b"".join(mebibytes(size))
    store.delete("file")
    assert list(store.list("")) == []


def test_a_silent_store_times_out(open_store, url, proxy, monkeypatch):
    released = threading.Event()
    proxy.fault = lambda _: released.wait(120) and (500, b"")
    monkeypatch.setenv("AWS_TIMEOUT", "200ms")
    try:
        with pytest.raises(OSError, match=r"(?i)timed ?out"):
            open_store(url).put("file", [b"x"])
    finally:
        released.set()


def test_a_slow_reader_does_not_time_out(open_store, url, monkeypatch):
    open_store(url).put("file", mebibytes(23))
    monkeypatch.setenv("AWS_TIMEOUT", "3s")
    chunks = open_store(url).get("file")
    first = next(chunks)
    time.sleep(3.5)
    assert first + b"".join(chunks) == b"".join(mebibytes(23))


def test_an_error_names_its_cause_in_one_line_without_credentials(open_store, url, proxy):
    key = os.environ["AWS_ACCESS_KEY_ID"]
    body = f"<Error>\n<Code>InvalidAccessKeyId</Code><AWSAccessKeyId>{key}</AWSAccessKeyId></Error>"
    proxy.fault = lambda _: (403, body.encode())
    with pytest.raises(OSError, match=r"^S3: .*403 Forbidden: InvalidAccessKeyId$") as raised:
        open_store(url).put("file", [b"x"])
    assert key not in str(raised.value)


@pytest.mark.parametrize(
    ("status", "code", "is_full"),
    [
        (403, "QuotaExceeded", True),
        (400, "XMinioAdminBucketQuotaExceeded", True),
        (507, "XMinioStorageFull", True),
        (403, "AccessDenied", False),
    ],
)
def test_an_error_says_whether_the_bucket_is_full(open_store, url, proxy, status, code, is_full):
    proxy.fault = lambda _: (status, f"<Code>{code}</Code>".encode())
    with pytest.raises(OSError, match=f"^S3: .*{code}") as raised:
        open_store(url).put("file", [b"x"])
    assert (raised.value.errno == errno.ENOSPC) == is_full


def test_wrong_settings_are_no_empty_store(open_store, url, monkeypatch):
    with pytest.raises(PermanentStoreError, match="NoSuchBucket"):
        list(open_store("s3://absent/prefix").list(""))
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
    with pytest.raises(PermissionError, match="SignatureDoesNotMatch"):
        list(open_store(url).list(""))
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{free_ports(1)[0]}")
    with pytest.raises(OSError, match="Connection refused"):
        list(open_store(url).list(""))
    monkeypatch.setenv("AWS_TIMEOUT", "soon")
    with pytest.raises(ValueError, match="AWS_"):
        open_store(url)


@pytest.mark.parametrize(
    ("status", "code", "kind"),
    [
        (401, "Unauthorized", PermissionError),
        (403, "AccessDenied", PermissionError),
        (400, "ExpiredToken", PermissionError),
        (400, "AuthorizationHeaderMalformed", PermanentStoreError),
        (404, "NoSuchBucket", PermanentStoreError),
        (301, "PermanentRedirect", PermanentStoreError),
        (400, "RequestTimeout", OSError),
        (503, "SlowDown", OSError),
    ],
)
def test_an_error_says_whether_a_retry_can_help(open_store, url, proxy, status, code, kind):
    proxy.fault = lambda _: (status, f"<Code>{code}</Code>".encode())
    store = open_store(url)
    for call in (store.get, store.list):
        with pytest.raises(kind) as raised:
            list(call("a"))
        assert (raised.type is OSError) == (kind is OSError)


def test_32_reads_are_in_flight_at_once(open_store, url, proxy):
    store, names, barrier = open_store(url), list(map(str, range(32))), threading.Barrier(32)
    for name in names:
        store.put(name, [name.encode()])
    proxy.fault = lambda _: barrier.wait(20) < 0
    with ThreadPoolExecutor(32) as pool:
        assert list(pool.map(lambda name: b"".join(store.get(name)).decode(), names)) == names


def test_an_existence_check_downloads_nothing(open_store, url, proxy):
    store = open_store(url)
    store.put("file", [b"x"])
    assert store.has_file("file")
    assert (count(proxy, "HEAD"), count(proxy, "GET")) == (1, 0)


def test_each_upload_and_each_part_has_a_checksum(open_store, url, proxy):
    for size in (1, 6):
        open_store(url).put("file", mebibytes(size))
    assert count(proxy, "PUT") == count(proxy, "PUT", "with checksum") == 3


@pytest.mark.parametrize(
    "refusal", [(400, b""), (501, b""), (403, b"<Code>SignatureDoesNotMatch</Code>")]
)
def test_uploads_adapt_to_a_store_that_refuses_or_demands_checksums(
    open_store, url, proxy, refusal
):
    store = open_store(url)
    for fault in (
        lambda request: "with checksum" in request and refusal,
        lambda request: "PUT" in request and "with checksum" not in request and refusal,
    ):
        proxy.fault = fault
        store.put("file", [b"x"])
        store.put("file", mebibytes(16))
        assert b"".join(store.get("file")) == b"".join(mebibytes(16))
        proxy.requests.clear()
        for size in (1, 6):
            store.put("file", mebibytes(size))
        assert not any(map(fault, proxy.requests))


def test_an_upload_is_not_repeated_without_all_of_its_content(open_store, url, proxy):
    def failing():
        yield from mebibytes(6)
        raise PermanentStoreError

    proxy.fault = lambda request: "partNumber=3" in request and (400, b"")
    for source in (failing(), mebibytes(16)):
        with pytest.raises(PermanentStoreError):
            open_store(url).put("file", source)
    assert not open_store(url).has_file("file")


def test_a_private_ca_is_trusted_through_its_variable(
    open_store, url, proxy, monkeypatch, tmp_path
):
    def accept():
        connection, address = proxy.socket.accept()
        return context.wrap_socket(connection, server_side=True), address

    authority, context = trustme.CA(), ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    authority.issue_cert("127.0.0.1").configure_cert(context)
    proxy.get_request = accept
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"https://127.0.0.1:{proxy.server_port}")
    monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / "ca.pem"))
    with pytest.raises(PermanentStoreError, match=r"InvalidCertificate.*AWS_CA_BUNDLE"):
        list(open_store(url).list(""))
    first, second = trustme.CA().cert_pem.bytes(), authority.cert_pem.bytes()
    (tmp_path / "ca.pem").write_bytes(first.strip() + second)
    with pytest.raises(PermanentStoreError, match=r"AWS_CA_BUNDLE.*a line break"):
        list(open_store(url).list(""))
    (tmp_path / "ca.pem").write_bytes(first + second)
    open_store(url).put("file", [b"x"])
    assert open_store(url).has_file("file")


@pytest.mark.parametrize("is_valid", [True, False])
def test_other_variables_apply_beside_a_ca_bundle(open_store, url, monkeypatch, tmp_path, is_valid):
    (tmp_path / "ca.pem").write_bytes(trustme.CA().cert_pem.bytes() if is_valid else b"no PEM")
    monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / "ca.pem"))
    # This needs AWS_ALLOW_HTTP.
    assert list(open_store(url).list("")) == []
    monkeypatch.setenv("AWS_TIMEOUT", "soon")
    with pytest.raises(ValueError, match="soon"):
        open_store(url)
