"""Redis's tools and Python's Redis libraries, unmodified, against a server process."""

import asyncio
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit

import flask
import flask_caching
import limits
import pytest
import redis
import redis.asyncio

from support.resp_process import program, resp_url

pytestmark = pytest.mark.long

# Far longer than a test takes.
HOUR = 3600


@pytest.fixture(scope="module")
def shared_url(tmp_path_factory):
    with resp_url(tmp_path_factory.mktemp("resp") / "data") as url:
        yield url


@pytest.fixture
def url(shared_url):
    with redis.Redis.from_url(shared_url) as client:
        client.flushall()
    return shared_url


@pytest.fixture
def cache_url(url):
    """A database of its own for a cache, which must leave database 0 alone."""
    with redis.Redis.from_url(url) as client:
        client.set("other", "kept")
        yield url.removesuffix("0") + "1"
        assert (client.keys(), client.get("other")) == ([b"other"], b"kept")


@pytest.fixture(params=[2, 3], ids=["RESP2", "RESP3"])
def client(url, request):
    with redis.Redis.from_url(url, protocol=request.param, client_name="test") as client:
        yield client


def run_tool(name, url, *arguments, data=""):
    address = urlsplit(url)
    command = [program(f"valkey-{name}", f"redis-{name}"), "-h", address.hostname]
    command += ["-p", str(address.port), "-a", address.password, *arguments]
    done = subprocess.run(command, input=data, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done
    assert "WARNING" not in done.stderr
    return done.stdout


def test_redis_cli_runs_commands_loads_in_bulk_and_scans(url):
    commands = "SET a 1\nMULTI\nINCR a\nEXEC\nEVAL 'return KEYS[1]' 1 k\n"
    for version in ("-2", "-3"):
        replies = run_tool("cli", url, version, data=commands)
        assert replies.split() == ["OK", "OK", "QUEUED", "2", "k"]
    bulk = "".join(f"SET key:{number} {number}\r\n" for number in range(500))
    assert "errors: 0, replies: 500" in run_tool("cli", url, "--pipe", data=bulk)
    assert len(set(run_tool("cli", url, "--scan", "--pattern", "key:*").split())) == 500
    assert "500 strings" in run_tool("cli", url, "DEL", "a") + run_tool("cli", url, "--bigkeys")


def test_redis_benchmark_runs_the_tests_of_strings_and_a_script_on_one_key(url):
    options = ("-n", "400", "-c", "10", "--csv")
    table = run_tool("benchmark", url, *options, "-P", "4", "-t", "ping,set,get,incr,mset")
    assert len(table.splitlines()) == 7
    run_tool("benchmark", url, *options, "EVAL", "return redis.call('incr', KEYS[1])", "1", "hot")
    assert int(run_tool("cli", url, "GET", "hot")) >= 400


def test_redis_py_runs_commands_pipelines_transactions_and_scripts(client):
    assert client.ping()
    assert client.client_getname() in ("test", b"test")
    assert "redis_version" in client.info()
    assert client.set("a", 1, ex=HOUR, nx=True)
    assert (client.incr("a"), client.mget("a", "b")) == (2, [b"2", None])
    assert 0 < client.ttl("a") <= HOUR
    assert client.pipeline(transaction=False).set("b", "x").get("b").execute() == [True, b"x"]
    double = client.register_script(
        "return redis.call('incrby', KEYS[1], redis.call('get', KEYS[1]))"
    )
    assert double(["a"]) == 4
    client.script_flush()
    with client.pipeline() as pipeline:
        double(["a"], client=pipeline)
        assert pipeline.incr("a").execute() == [8, 9]
        pipeline.watch("a")
        client.incr("a")
        pipeline.multi()
        with pytest.raises(redis.WatchError):
            pipeline.set("a", "lost").execute()
    assert set(client.scan_iter()) == {b"a", b"b"}
    with pytest.raises(redis.ResponseError, match="not an integer"):
        client.incr("b")


def test_redis_py_reports_a_wrong_password(url):
    client = redis.Redis.from_url(url.replace("secret", "wrong"))
    with client, pytest.raises(redis.AuthenticationError):
        client.ping()


def test_the_lock_of_redis_py_has_one_holder(client):
    lock = client.lock("lock", timeout=HOUR)
    assert lock.acquire()
    assert not client.lock("lock").acquire(blocking=False)
    assert lock.extend(HOUR)
    assert client.ttl("lock") > HOUR
    assert lock.reacquire()
    lock.release()

    def count(_):
        with client.lock("lock", timeout=HOUR, sleep=0.005):
            client.set("count", int(client.get("count") or 0) + 1)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(count, range(20)))
    assert client.get("count") == b"20"


async def test_redis_py_works_with_asyncio(url):
    async with redis.asyncio.Redis.from_url(url) as client:
        assert sorted(await asyncio.gather(*(client.incr("a") for _ in range(5)))) == [
            1,
            2,
            3,
            4,
            5,
        ]
        async with client.lock("lock", timeout=HOUR), client.pipeline() as pipeline:
            assert await pipeline.incr("a").exists("lock").execute() == [6, 1]
        assert not await client.exists("lock")


@pytest.mark.parametrize("strategy", ["fixed-window", "sliding-window-counter"])
def test_limits_admits_as_many_as_its_limit(url, strategy):
    storage = limits.storage.storage_from_string(url)
    limiter = limits.strategies.STRATEGIES[strategy](storage)
    limit = limits.parse("5/day")
    try:
        assert [limiter.hit(limit, "ann") for _ in range(7)] == [True] * 5 + [False] * 2
        assert limiter.get_window_stats(limit, "ann").remaining == 0
        limiter.clear(limit, "ann")
        assert limiter.test(limit, "ann")
    finally:
        storage.storage.close()


# In a process of its own, since Django's settings are global.
DJANGO = """
import sys
from django.conf import settings

default = {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": sys.argv[1]}
settings.configure(SECRET_KEY="key", CACHES={"default": default})
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import cache

assert cache.add("a", 1) and not cache.add("a", 2)
assert cache.incr("a", 5) == 6
cache.set_many({"b": {"x": [1]}, "c": None})
assert cache.get_many(["a", "b", "d"]) == {"a": 6, "b": {"x": [1]}}
assert cache.touch("a", 3600) and cache.touch("a", None) and not cache.touch("d")
assert cache.get_or_set("d", "new") == "new"
cache.delete_many(["b", "c"])
assert not cache.has_key("b")

session = SessionStore()
session["user"] = "ann"
session.create()
first = session.session_key
session.cycle_key()
assert SessionStore(session.session_key)["user"] == "ann"
assert not session.exists(first)

items = {f"item:{number}": number for number in range(1000)}
cache.set_many(items)
assert cache.get_many(items) == items
cache.delete_many(items)
assert not cache.get_many(items)

cache.clear()
assert cache.get("a") is None and not session.exists(session.session_key)
"""


def test_the_cache_and_the_sessions_of_django_work(cache_url):
    subprocess.run([sys.executable, "-c", DJANGO, cache_url], check=True)


DJANGO_REDIS = """
import sys
from django.conf import settings

default = {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": sys.argv[1]}
settings.configure(CACHES={"default": default})
from django.core.cache import cache

assert cache.add("a", 1, 3600) and not cache.add("a", 2)
assert (cache.incr("a", 5), cache.decr("a"), cache.incr("new", ignore_key_check=True)) == (6, 5, 1)
try:
    cache.incr("absent")
except ValueError:
    pass
else:
    sys.exit("incr has created a key")
assert 0 < cache.ttl("a") <= 3600 < cache.pttl("a")
assert cache.persist("a") and cache.ttl("a") is None and cache.ttl("absent") == 0
assert cache.expire("a", 7200) and cache.ttl("a") > 3600 and cache.touch("a", 3600)
assert cache.incr_version("a") == 2 and cache.get("a", version=2) == 5

with cache.lock("lock", timeout=3600) as lock:
    assert not cache.lock("lock").acquire(blocking=False)
    assert lock.extend(3600)
assert not cache.has_key("lock")

for page in ("x" * 300_000, "y" * 300_000):
    assert cache.set("page", page) and cache.get("page") == page

items = {f"item:{number}": number for number in range(1000)}
cache.set_many(items)
assert cache.get_many(items) == items
assert set(cache.keys("item:*")) == set(cache.iter_keys("item:*")) == set(items)
assert cache.delete_many(items) == 1000
cache.set_many(items)
assert cache.delete_pattern("item:*") == 1000
assert not cache.get_many(items) and cache.has_key("page")
cache.set_many(items)
cache.clear()
assert cache.keys("*") == []
"""


def test_django_redis_counts_locks_and_clears_a_large_cache(cache_url):
    subprocess.run([sys.executable, "-c", DJANGO_REDIS, cache_url], check=True)


def test_flask_caching_caches_large_pages_and_clears_a_large_cache(cache_url):
    app = flask.Flask(__name__)
    config = {"CACHE_TYPE": "RedisCache", "CACHE_REDIS_URL": cache_url}
    cache = flask_caching.Cache(app, config=config)
    letters = iter("abcdef")

    @app.route("/")
    @cache.cached()
    def page():
        return next(letters) * 300_000

    @cache.memoize()
    def letter(_):
        return next(letters)

    browser = app.test_client()
    items = {f"item:{number}": number for number in range(1000)}
    with app.app_context():
        assert browser.get("/").text == browser.get("/").text == "a" * 300_000
        assert [letter(1), letter(1), letter(2)] == ["b", "b", "c"]
        cache.delete_memoized(letter)
        assert letter(1) == "d"
        assert [cache.add("a", 1), cache.add("a", 2), cache.cache.inc("a", 5)] == [True, False, 6]

        cache.set_many(items)
        assert cache.get_dict(*items) == items
        cache.delete_many(*items)
        assert set(cache.get_many(*items)) == {None}
        cache.set_many(items)
        assert cache.clear()
        assert set(cache.get_many(*items)) == {None}
        assert browser.get("/").text == "e" * 300_000
