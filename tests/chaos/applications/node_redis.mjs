// node-redis 4 keeps cursors in doubles. One node writes, and the other scans. Usage: node node_redis.mjs PORT PORT COUNT
import { createClient } from "redis4";

const [writer, reader] = await Promise.all(
  process.argv.slice(2, 4).map((port) => createClient({ url: `redis://127.0.0.1:${port}` }).connect()),
);
const names = Array.from({ length: +process.argv[4] }, (_, number) => `scanned:${number}`);

async function countDistinct(iterator, nameOf = (item) => item) {
  const seen = new Set();
  for await (const item of iterator) seen.add(nameOf(item));
  return seen.size;
}

await writer
  .multi()
  .mSet(names.map((name) => [name, "1"]))
  .hSet("hash", new Map(names.map((name) => [name, "1"])))
  .sAdd("set", names)
  .zAdd("zset", names.map((value, score) => ({ value, score })))
  .exec();
const counts = {
  keys: await countDistinct(reader.scanIterator({ MATCH: "scanned:*" })),
  hash: await countDistinct(reader.hScanIterator("hash"), (item) => item.field),
  set: await countDistinct(reader.sScanIterator("set")),
  zset: await countDistinct(reader.zScanIterator("zset"), (item) => item.value),
};
await Promise.all([writer.quit(), reader.quit()]);
console.log(JSON.stringify(counts));
