// ioredis and redlock against the URL in the first argument.
import assert from "node:assert/strict";
import Redis from "ioredis";
import Redlock from "redlock";

const url = process.argv[2];
assert.ok(url, "usage: node ioredis.js URL");
const client = new Redis(url, { retryStrategy: null });

assert.equal(await client.set("a", "1", "PX", 1_000_000, "NX"), "OK");
const piped = await client.pipeline().incr("a").mget("a", "b").exec();
assert.deepEqual(piped, [[null, 2], [null, ["2", null]]]);
const executed = await client.multi().set("b", "x").incr("b").get("b").exec();
assert.match(executed[1][0].message, /not an integer/);
assert.deepEqual(executed[2], [null, "x"]);

client.defineCommand("double", {
  numberOfKeys: 1,
  lua: "return redis.call('incrby', KEYS[1], redis.call('get', KEYS[1]))",
});
assert.deepEqual([await client.double("a"), await client.double("a")], [4, 8]);

const redlock = new Redlock([client], { retryCount: 0 });
const lock = await redlock.lock(["lock:1", "lock:2"], 1_000_000);
await assert.rejects(redlock.lock("lock:2", 1000), Redlock.LockError);
await lock.extend(2_000_000);
assert.ok((await client.pttl("lock:1")) > 1_000_000);
await lock.unlock();
assert.equal(await client.exists("lock:1", "lock:2"), 0);

await client.quit();
