// node-redis against the URL in the first argument.
import assert from "node:assert/strict";
import { createClient, WatchError } from "redis";

const url = process.argv[2];
assert.ok(url, "usage: node node_redis.js URL");
const connect = () => createClient({ url, socket: { reconnectStrategy: false } }).connect();
const [client, other] = [await connect(), await connect()];

assert.equal(await client.set("a", "1", { expiration: { type: "EX", value: 1000 } }), "OK");
assert.equal(await client.set("a", "2", { condition: "NX" }), null);
assert.deepEqual(await Promise.all([client.incr("a"), client.mGet(["a", "b"])]), [2, ["2", null]]);
assert.ok((await client.ttl("a")) > 0);
assert.deepEqual(await client.multi().set("b", "x").append("b", "y").exec(), ["OK", 2]);

await client.watch("a");
await other.incr("a");
await assert.rejects(client.multi().set("a", "lost").exec(), WatchError);

const script = "return redis.call('incrby', KEYS[1], ARGV[1])";
assert.equal(await client.eval(script, { keys: ["a"], arguments: ["4"] }), 7);

const keys = [];
for await (const page of client.scanIterator({ MATCH: "[ab]" })) keys.push(...page);
assert.deepEqual(keys.sort(), ["a", "b"]);
await assert.rejects(client.incr("b"), /not an integer/);

await Promise.all([client.close(), other.close()]);
