// Adds jobs to a BullMQ queue while workers process them. Each line of input is a number of jobs, and is
// answered with their time and latencies as JSON.
// Usage: node bullmq.mjs QUEUE PRODUCER_URL[,...] WORKER_URL[,...]
// The environment variable CLIENT_FACTOR multiplies the numbers of workers and producers.
import { createInterface } from "node:readline";
import { Queue, Worker } from "bullmq";

const CLIENT_FACTOR = Number(process.env.CLIENT_FACTOR ?? 1);
const WORKERS = 4 * CLIENT_FACTOR;
const CONCURRENCY = 16;
const ADDS_IN_FLIGHT = 64 * CLIENT_FACTOR;
const TIMEOUT_MS = 120_000;

const name = process.argv[2];
const [producerUrls, workerUrls] = process.argv.slice(3).map((urls) => urls.split(","));
const connectionTo = (url) => ({ url, maxRetriesPerRequest: null });
const queues = producerUrls.map((url) => new Queue(name, { connection: connectionTo(url) }));
const workers = Array.from({ length: WORKERS }, (_, at) => {
  const connection = connectionTo(workerUrls[at % workerUrls.length]);
  return new Worker(name, async (job) => job.data.number, { connection, concurrency: CONCURRENCY });
});

function fail(error) {
  console.error(error);
  process.exit(1);
}

const addedAt = new Map();
const stalled = setTimeout(() => (addedAt.size ? fail(`${addedAt.size} jobs have not run`) : 0), TIMEOUT_MS);
let added = 0;
let onCompleted;
for (const worker of workers) {
  worker.on("error", fail);
  worker.on("failed", (_, error) => fail(error));
  worker.on("completed", (_, number) => {
    const latency = performance.now() - addedAt.get(number);
    if (!addedAt.delete(number)) fail(`job ${number} completed twice`);
    stalled.refresh();
    onCompleted(latency);
  });
}

async function produce(queue, total) {
  while (added < total) {
    const number = added++;
    addedAt.set(number, performance.now());
    await queue.add("job", { number });
  }
}

async function runRound(jobs) {
  const [total, latencies, began] = [added + jobs, [], performance.now()];
  stalled.refresh();
  const allCompleted = new Promise((resolve) => {
    onCompleted = (latency) => latencies.push(latency) === jobs && resolve();
  });
  const producers = Array.from({ length: ADDS_IN_FLIGHT }, (_, at) => produce(queues[at % queues.length], total));
  await Promise.all([allCompleted, ...producers]);
  const seconds = (performance.now() - began) / 1000;
  const stored = (await queues[0].getCompletedCount()) - completedEarlier;
  if (stored !== total) fail(`the server has ${stored} completed jobs, not ${total}`);
  console.log(JSON.stringify({ seconds, latencies_ms: latencies }));
}

await Promise.all([...queues, ...workers].map((each) => each.waitUntilReady()));
const completedEarlier = await queues[0].getCompletedCount();
for await (const line of createInterface({ input: process.stdin })) await runRound(Number(line));
clearTimeout(stalled);
await Promise.all([...workers, ...queues].map((each) => each.close()));
