// Adds jobs to a new BullMQ queue while workers process them, and prints the time and latencies as JSON.
// Usage: node bullmq.mjs HOST PORT JOBS [DATABASE [WORKER_PORT...]]
import { randomUUID } from "node:crypto";
import { Queue, Worker } from "bullmq";

const WORKERS = 4;
const CONCURRENCY = 16;
const ADDS_IN_FLIGHT = 64;

const [port, jobs, db = 0, ...workerPorts] = process.argv.slice(3).map(Number);
const connection = { host: process.argv[2], port, db, maxRetriesPerRequest: null };
const queue = new Queue(`bench-${randomUUID()}`, { connection });
const workers = Array.from({ length: WORKERS }, (_, at) => {
  const own = { ...connection, port: workerPorts[at % workerPorts.length] ?? port };
  return new Worker(queue.name, async (job) => job.data.number, { connection: own, concurrency: CONCURRENCY });
});

function fail(error) {
  console.error(error);
  process.exit(1);
}

const addedAt = [];
const latencies = new Map();
const allCompleted = new Promise((resolve) => {
  for (const worker of workers) {
    worker.on("error", fail);
    worker.on("failed", (_, error) => fail(error));
    worker.on("completed", (_, number) => {
      if (latencies.has(number)) fail(`job ${number} completed twice`);
      latencies.set(number, performance.now() - addedAt[number]);
      if (latencies.size === jobs) resolve();
    });
  }
});

async function produce() {
  while (addedAt.length < jobs) {
    const number = addedAt.push(performance.now()) - 1;
    await queue.add("job", { number });
  }
}

await Promise.all([queue, ...workers].map((each) => each.waitUntilReady()));
const began = performance.now();
await Promise.all([allCompleted, ...Array.from({ length: ADDS_IN_FLIGHT }, produce)]);
const seconds = (performance.now() - began) / 1000;

const stored = await queue.getCompletedCount();
if (stored !== jobs) fail(`the server has ${stored} completed jobs, not ${jobs}`);
console.log(JSON.stringify({ seconds, latencies_ms: [...latencies.values()] }));
await Promise.all([...workers, queue].map((each) => each.close()));
