// Keyv with its Redis adapter, in a database of its own, against the URL in the first argument.
import assert from "node:assert/strict";
import KeyvRedis from "@keyv/redis";
import Keyv from "keyv";

const url = process.argv[2];
assert.ok(url, "usage: node keyv.js URL");

function open(database) {
  const keyv = new Keyv(new KeyvRedis(url.replace(/\d+$/, database)));
  // By default Keyv reports a failure only here, and returns as if the key were absent.
  keyv.on("error", (error) => {
    console.error(error);
    process.exit(1);
  });
  return keyv;
}

const [cache, other] = [open(1), open(0)];
await other.set("a", "kept");

assert.equal(await cache.get("a"), undefined);
assert.ok(await cache.set("a", { x: [1] }, 3_600_000));
assert.deepEqual(await cache.get("a"), { x: [1] });

for (const letter of "xy") {
  const page = letter.repeat(300_000);
  assert.ok(await cache.set("page", page));
  assert.equal(await cache.get("page"), page);
}

const keys = Array.from({ length: 1000 }, (_, number) => `item:${number}`);
const fill = () => cache.setMany(keys.map((key) => ({ key, value: key, ttl: 3_600_000 })));
const countLeft = async () => (await cache.hasMany(keys)).filter(Boolean).length;

await fill();
assert.deepEqual(await cache.getMany(keys), keys);
assert.ok(await cache.deleteMany(keys.slice(300)));
assert.equal(await countLeft(), 300);

const found = new Set();
for await (const [key] of cache.iterator()) found.add(key);
assert.equal(found.size, 302);

await fill();
await cache.clear();
assert.deepEqual([await countLeft(), await cache.has("page")], [0, false]);
assert.equal(await other.get("a"), "kept");

await Promise.all([cache.disconnect(), other.disconnect()]);
