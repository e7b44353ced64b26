// One node adds jobs in one call, and the other removes them in one call. Usage: node bullmq_bulk.mjs PORT PORT COUNT
import { Queue } from "bullmq";

const [producer, operator] = process.argv
  .slice(2, 4)
  .map((port) => new Queue("bulk", { connection: { host: "127.0.0.1", port: +port } }));
const jobs = Array.from({ length: +process.argv[4] }, (_, page) => ({ name: "visit", data: { page } }));
const waiting = [];

async function step(name, action) {
  const start = performance.now();
  const result = await action();
  console.error(`${name}: ${((performance.now() - start) / 1000).toFixed(1)} s`);
  waiting.push(await producer.getWaitingCount());
  return result;
}

await step("addBulk", () => producer.addBulk(jobs));
await step("drain", () => operator.drain());
await step("addBulk", () => producer.addBulk(jobs));
const cleaned = await step("clean", () => operator.clean(0, 0, "wait"));
await Promise.all([producer.close(), operator.close()]);
console.log(JSON.stringify({ waiting, cleaned: cleaned.length }));
