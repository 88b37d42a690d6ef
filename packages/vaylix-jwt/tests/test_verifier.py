"""Which tokens are accepted, and how the keys are fetched."""

import ssl
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor, wait
from http.server import BaseHTTPRequestHandler, HTTPServer
from types import SimpleNamespace

import jwt
import pytest
import trustme
from cryptography.hazmat.primitives.asymmetric import ed25519, rsa

from support.token_issuer import ISSUER, POD, QUERY, TokenIssuer
from vaylix_jwt import vaylix_authenticators
from vaylix_server.interfaces import CredentialRefusedError, Identity
from vaylix_server.testing import AUTHENTICATOR_CHECKS, AuthenticatorUnderTest

SCHEMES = {scheme.name: scheme for scheme in vaylix_authenticators()}


def opened(url):
    return SCHEMES[url.partition(":")[0]].open(url)


def refusal(verifier, token):
    with pytest.raises(CredentialRefusedError) as raised:
        verifier.verify(token)
    assert raised.value.__context__ is None
    return str(raised.value)


@pytest.fixture
def issuer(tmp_path):
    return TokenIssuer(tmp_path)


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=0)
    monkeypatch.setattr("vaylix_jwt._keys.monotonic", lambda: clock.now)
    return clock


@pytest.fixture
def api(issuer, tmp_path):
    """The key URL of a Kubernetes API server, with its own CA and a bearer token."""
    api = SimpleNamespace(status=200, bearer="hunter2", count=0, file=tmp_path / "bearer")
    api.before_reply, api.path = lambda: None, "/openid/v1/jwks"
    api.file.write_text("hunter2\n")

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            api.count += 1
            api.before_reply()
            asked = (self.path, self.headers["Authorization"])
            is_allowed = asked == (api.path, f"Bearer {api.bearer}")
            self.send_response(api.status if is_allowed else 401)
            self.send_header("Location", "/elsewhere")
            self.end_headers()
            self.wfile.write(issuer.keys_file.read_bytes())

    # An intermediate CA, which is trusted without its root.
    authority, tls = trustme.CA().create_child_ca(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("127.0.0.1").configure_cert(tls)
    authority.cert_pem.write_to_path(tmp_path / "ca.crt")
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        api.url = f"jwt+https://127.0.0.1:{server.server_port}/openid/v1/jwks?{QUERY}"
        api.url += f"&token_file={api.file}&ca={tmp_path}/ca.crt"
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield api
        server.shutdown()


@pytest.mark.parametrize("check", AUTHENTICATOR_CHECKS)
def test_the_contract_of_authenticators_holds(issuer, check):
    check(AuthenticatorUnderTest(opened(issuer.url), lambda sub, at: issuer.token(sub=sub, exp=at)))


@pytest.mark.parametrize("start", [b"", b"# the second CA\n", b"\n\xef\xbb\xbf"])
def test_badly_joined_ca_files_get_the_cause(issuer, api, tmp_path, start):
    file = tmp_path / "ca.crt"
    first, second = trustme.CA().cert_pem.bytes(), file.read_bytes()
    running = opened(api.url)
    file.write_bytes(first.strip() + start + second)
    with pytest.raises(ValueError, match="needs a line break"):
        opened(api.url)
    with pytest.raises(OSError, match="needs a line break"):
        running.verify(issuer.token())
    file.write_bytes(first + second)
    assert opened(api.url).verify(issuer.token()).name == POD


def test_an_endless_file_of_keys_is_refused(issuer):
    with pytest.raises((OSError, ValueError), match="larger than 16 MiB"):
        opened(f"jwt+file:///dev/zero?{QUERY}").verify(issuer.token())


def test_a_token_gives_its_subject_and_expiry(issuer):
    key, end = rsa.generate_private_key(65537, 2048), int(time.time()) + 600
    keys = {
        "RS256": key,
        "PS512": key,
        "ES256": None,
        "EdDSA": ed25519.Ed25519PrivateKey.generate(),
    }
    for algorithm, key in keys.items():
        issuer.use_key("key", algorithm, key)
        assert opened(issuer.url).verify(issuer.token(exp=end)) == Identity(POD, end)


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"iss": ISSUER[:-1]}, "another issuer"),
        ({"aud": [ISSUER]}, "another audience"),
        ({"seconds": -1}, "expired"),
        ({"nbf": 2**40}, "not valid yet"),
        *(({name: None}, "lacks") for name in ("iss", "aud", "sub", "exp")),
        *(({"exp": each}, "malformed") for each in (float("inf"), float("nan"), "9" * 12, [])),
        ({"sub": 7}, "malformed"),
    ],
)
def test_wrong_claims_are_refused(issuer, changes, reason):
    assert reason in refusal(opened(issuer.url), issuer.token(**changes))


def test_the_clock_of_the_issuer_may_be_ahead(issuer):
    soon = int(time.time()) + 50
    assert opened(issuer.url).verify(issuer.token(iat=soon, nbf=soon)).name == POD


@pytest.mark.parametrize(("algorithm", "key"), [("none", None), ("HS256", bytes(33))])
def test_unsigned_and_symmetric_tokens_are_refused_also_with_a_listed_key(issuer, algorithm, key):
    issuer.publish(issuer.jwk, {"kty": "oct", "kid": "shared", "k": "A" * 44, "alg": algorithm})
    verifier = opened(issuer.url)
    for key_id in ("shared", "first"):
        token = jwt.encode(issuer.claims(), key, algorithm, {"kid": key_id})
        assert "asymmetric" in refusal(verifier, token)
    assert verifier.verify(issuer.token()).name == POD


def test_the_signature_of_another_key_is_refused(issuer):
    token = issuer.token()
    issuer.use_key("first")
    assert "wrong signature" in refusal(opened(issuer.url), token)


@pytest.mark.parametrize(
    "text", ["", "a.b.c", "é\ud800", "W10.e30.", pytest.param("W1tb" * 4000 + ".e30.", id="deep")]
)
def test_other_text_is_refused_without_being_quoted(issuer, text):
    assert refusal(opened(issuer.url), text) == "the token is malformed"


def test_the_only_usable_key_serves_a_token_without_a_key_id(issuer):
    issuer.publish({"kty": "new"}, issuer.jwk | {"kid": "other", "use": "enc"}, issuer.jwk)
    token = jwt.encode(issuer.claims(), issuer.key, issuer.algorithm)
    assert opened(issuer.url).verify(token).name == POD


@pytest.mark.parametrize("header", [{"kid": "same"}, {}])
def test_each_of_several_keys_with_the_same_id_or_none_works(issuer, header):
    keys, tokens = [], []
    for key in (None, ed25519.Ed25519PrivateKey.generate(), None, None):
        issuer.use_key("same", "ES256" if key is None else "EdDSA", key)
        keys.append({name: each for name, each in issuer.jwk.items() if header or name != "kid"})
        tokens.append(jwt.encode(issuer.claims(), issuer.key, issuer.algorithm, header))
    issuer.publish(*keys[1:])
    verifier = opened(issuer.url)
    assert [verifier.verify(token).name for token in tokens[1:]] == [POD] * 3
    assert "wrong signature" in refusal(verifier, tokens[0])
    expired = jwt.encode(issuer.claims(-1), issuer.key, issuer.algorithm, header)
    assert "expired" in refusal(verifier, expired)


@pytest.mark.parametrize(
    "members",
    [
        {"use": "jwt-svid"},
        {"use": "SIG"},
        {"use": "signature"},
        {"key_ops": ["verify"]},
        {"key_ops": ["sign"]},
        {"use": None, "key_ops": []},
    ],
)
def test_a_key_for_verifying_tokens_is_taken(issuer, members):
    issuer.publish(issuer.jwk | members)
    assert opened(issuer.url).verify(issuer.token()).name == POD


@pytest.mark.parametrize(
    "members", [{"use": "x509-svid"}, {"use": "enc"}, {"key_ops": ["wrapKey"]}]
)
def test_a_key_for_another_purpose_is_ignored(issuer, members):
    issuer.publish(issuer.jwk | members)
    verifier = opened(issuer.url)
    assert "no key that can verify" in verifier.vaylix_refresh()
    assert "not a public key" in refusal(verifier, issuer.token())


def test_a_key_whose_private_part_is_published_is_ignored(issuer):
    private = jwt.get_algorithm_by_name("ES256").to_jwk(issuer.key, as_dict=True)
    issuer.publish(issuer.jwk | private)
    assert "not a public key" in refusal(opened(issuer.url), issuer.token())


@pytest.mark.filterwarnings("ignore:The RSA key")
def test_a_short_rsa_key_works_with_a_warning(issuer):
    issuer.use_key("short", "RS256", rsa.generate_private_key(65537, 1024))
    verifier = opened(issuer.url)
    assert "fewer than 2048 bits" in verifier.vaylix_refresh()
    assert verifier.verify(issuer.token()).name == POD


def test_other_parameters_reach_the_issuer_as_they_are(issuer, api):
    api.path += "?appid=a+b%2Fc&p=B2C_1&p"
    url = api.url.replace("?", "?appid=a+b%2Fc&") + "&p=B2C_1&p"
    assert opened(url).verify(issuer.token()).name == POD


def test_the_timer_fetches_old_keys_and_a_login_with_a_known_key_does_not(issuer, api, clock):
    verifier, token = opened(api.url), issuer.token()
    assert [verifier.vaylix_refresh(), verifier.vaylix_refresh(), api.count] == [None, None, 1]
    issuer.use_key("second")
    clock.now = 300
    assert (verifier.verify(token).name, api.count) == (POD, 1)
    verifier.vaylix_refresh()
    assert "not a public key" in refusal(verifier, token)


def test_a_fetch_of_the_timer_does_not_hold_back_a_new_key(issuer, clock):
    verifier = opened(issuer.url)
    verifier.vaylix_refresh()
    issuer.use_key("second")
    assert verifier.verify(issuer.token()).name == POD


@pytest.mark.parametrize("header", [{"kid": "first"}, {}])
@pytest.mark.parametrize("algorithm", ["ES256", "EdDSA"])
def test_a_new_key_with_the_same_id_or_none_works_before_the_timer_fetches(
    issuer, clock, header, algorithm
):
    verifier = opened(issuer.url)
    verifier.vaylix_refresh()
    key = ed25519.Ed25519PrivateKey.generate() if algorithm == "EdDSA" else None
    issuer.use_key("first", algorithm, key)
    token = jwt.encode(issuer.claims(), issuer.key, algorithm, header)
    assert verifier.verify(token).name == POD


def test_wrong_signatures_fetch_every_five_seconds_and_are_refused_in_an_outage(issuer, api, clock):
    verifier, wrong = opened(api.url), issuer.token()
    issuer.use_key("first")
    verifier.vaylix_refresh()
    assert ("expired" in refusal(verifier, issuer.token(seconds=-1)), api.count) == (True, 1)
    for clock.now, api.status, count in [(0, 200, 2), (4, 200, 2), (5, 503, 3)]:
        assert ("wrong signature" in refusal(verifier, wrong), api.count) == (True, count)


def test_the_timer_reports_and_repeats_a_failed_fetch_of_a_login(issuer, api, clock):
    verifier, token = opened(api.url), issuer.token()
    verifier.vaylix_refresh()
    api.status = 403
    issuer.use_key("second")
    with pytest.raises(OSError, match="403"):
        verifier.verify(issuer.token())
    with pytest.raises(OSError, match="403"):
        verifier.vaylix_refresh()
    assert verifier.verify(token).name == POD
    api.status = 200
    assert verifier.vaylix_refresh() is None
    assert verifier.verify(issuer.token()).name == POD


@pytest.mark.parametrize("by_timer", [False, True])
def test_logins_with_a_new_key_wait_for_the_fetch_that_ends_an_outage(issuer, api, clock, by_timer):
    verifier = opened(api.url)
    verifier.vaylix_refresh()
    api.status, clock.now = 503, 300
    with pytest.raises(OSError, match="503"):
        verifier.vaylix_refresh()
    issuer.use_key("second")
    token, asked, answer = issuer.token(), threading.Event(), threading.Event()
    api.status, api.before_reply = 200, lambda: (asked.set(), answer.wait())
    with ThreadPoolExecutor(10) as threads:
        threads.submit(verifier.vaylix_refresh if by_timer else lambda: verifier.verify(token))
        asked.wait()
        logins = [threads.submit(verifier.verify, token) for _ in range(9)]
        wait(logins, timeout=0.05)
        answer.set()
    assert ([each.result().name for each in logins], api.count) == ([POD] * 9, 3)


def test_in_an_outage_no_login_waits_for_a_fetch_that_hangs(issuer, api, clock):
    verifier, known = opened(api.url), issuer.token()
    verifier.vaylix_refresh()
    api.status, clock.now = 503, 300
    with pytest.raises(OSError, match="503"):
        verifier.vaylix_refresh()
    issuer.use_key("second")
    asked, answer = threading.Event(), threading.Event()
    api.status, api.before_reply = 200, lambda: (asked.set(), answer.wait())
    with ThreadPoolExecutor() as threads:
        fetch = threads.submit(verifier.vaylix_refresh)
        try:
            asked.wait()
            clock.now += 2
            assert verifier.verify(known).name == POD
            with pytest.raises(OSError, match="503"):
                verifier.verify(issuer.token())
        finally:
            answer.set()
        assert fetch.result() is None


@pytest.mark.parametrize("key_id", ["first", "second"])
def test_only_a_token_of_an_unknown_key_may_wait_in_an_outage(issuer, api, clock, key_id):
    verifier, tokens = opened(api.url), [issuer.token(), issuer.token(exp=1), "no token"]
    verifier.vaylix_refresh()
    issuer.use_key(key_id)
    tokens.append(issuer.token())
    assert not any(map(verifier.vaylix_may_wait, tokens))
    api.status, clock.now = 503, 300
    with pytest.raises(OSError, match="503"):
        verifier.vaylix_refresh()
    assert [*map(verifier.vaylix_may_wait, tokens)] == [False, False, False, True]
    assert api.count == 2


def test_rotations_of_key_and_bearer_token_are_followed(issuer, api, clock):
    verifier, old = opened(api.url), issuer.token()
    assert api.count == 0
    verifier.verify(old)
    issuer.use_key("second")
    api.bearer = "replaced"
    api.file.write_text(api.bearer)
    assert "not a public key" in refusal(verifier, issuer.token())
    clock.now = 5
    assert verifier.verify(issuer.token()).name == POD
    assert "not a public key" in refusal(verifier, old)
    assert api.count == 2


def test_a_withdrawn_key_is_refused_after_five_minutes(issuer, clock):
    verifier = opened(issuer.url)
    verifier.verify(issuer.token())
    issuer.publish()
    clock.now = 300
    assert "not a public key" in refusal(verifier, issuer.token())


@pytest.mark.parametrize("status", [302, 403, 503])
def test_known_keys_outlast_an_outage_and_others_are_no_refusal(issuer, api, clock, status):
    verifier = opened(api.url)
    verifier.verify(issuer.token())
    api.status, clock.now = status, 300
    assert verifier.verify(issuer.token()).name == POD
    issuer.use_key("second")
    with pytest.raises(OSError, match=f"HTTP status {status}"):
        verifier.verify(issuer.token())
    assert api.count == 2


def test_other_logins_go_on_during_a_fetch(issuer, api, clock):
    verifier, names = opened(api.url), []
    verifier.verify(issuer.token())
    clock.now = 300
    api.before_reply = lambda: names.append(verifier.verify(issuer.token()).name)
    verifier.verify(issuer.token())
    assert names == [POD]


def test_a_key_set_may_have_one_mebibyte(issuer, api):
    text = issuer.keys_file.read_text().ljust(1 << 20)
    issuer.keys_file.write_text(text)
    assert opened(api.url).verify(issuer.token()).name == POD
    for wrong, reason in [(text + " ", "larger than"), ("<html>", "Key Set"), ("{}", "Key Set")]:
        issuer.keys_file.write_text(wrong)
        with pytest.raises(OSError, match=reason):
            opened(api.url).verify(issuer.token())


def test_an_untrusted_host_gets_no_request(issuer, api):
    with pytest.raises(OSError, match="CERTIFICATE_VERIFY_FAILED"):
        opened(api.url.partition("&ca=")[0]).verify(issuer.token())
    assert api.count == 0


@pytest.mark.parametrize(
    "url",
    [
        "jwt+https://127.0.0.1/keys?issuer=a",
        "jwt+https://127.0.0.1/keys?issuer=&audience=a",
        f"jwt+https://me:hunter2@127.0.0.1/keys?{QUERY}",
        f"jwt+https://127.0.0.1/keys?{QUERY}&audience=other",
        f"jwt+https://127.0.0.1/keys?{QUERY}&token=hunter2",
        f"jwt+https://127.0.0.1/keys?{QUERY}&token_file=hunter2",
        *(
            f"jwt+https://127.0.0.1/keys?appid=7&{QUERY}&{name}=hunter2"
            for name in ("tokenfile", "token-file", "tokn_file", "CA", "cafile", "audiance", "iss")
        ),
        f"jwt+file://{__file__}?{QUERY}&appid=7",
        f"jwt+file://relative/keys?{QUERY}",
        f"jwt+file:///missing/hunter2?{QUERY}",
    ],
)
def test_an_invalid_url_is_refused_without_being_repeated(url):
    with pytest.raises(ValueError, match=r"expected jwt|cannot be read") as raised:
        opened(url)
    assert "hunter2" not in str(raised.value)


@pytest.mark.medium
def test_a_server_finds_the_plugin_and_does_not_load_the_library():
    command = [sys.executable, "-v", "-m", "vaylix_server", "plugins", "list"]
    listed = subprocess.run(command, capture_output=True, text=True, check=True)
    assert "jwt (vaylix-jwt): in use" in listed.stdout
    assert "import 'vaylix_jwt'" in listed.stderr
    assert "import 'jwt" not in listed.stderr
