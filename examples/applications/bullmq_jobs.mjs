// BullMQ (`npm install bullmq`): enqueues 1,000 jobs and processes them. Run `node bullmq_jobs.mjs`.
import { Queue, Worker } from "bullmq";
import { Redis } from "ioredis";

const url = new URL(process.env.REDIS_URL ?? "redis://127.0.0.1:7001/0");
const connection = { host: url.hostname, port: Number(url.port), maxRetriesPerRequest: null };
const jobs = Number(process.argv[2] ?? 1000);
const redis = new Redis(connection);
const queue = new Queue("visits", { connection });
queue.on("error", () => {});

let done = 0;
const worker = new Worker("visits", async (job) => redis.incr(`visits:${job.data.page}`), { connection, concurrency: 20 });
worker.on("error", () => {}); // The worker reconnects automatically.
worker.on("completed", async () => {
  if (++done === jobs) {
    await worker.close();
    await queue.close();
    redis.disconnect();
  }
});
for (let page = 0; page < jobs; page += 100) {
  const some = Array.from({ length: Math.min(100, jobs - page) }, (_, at) => ({ name: "visit", data: { page: page + at } }));
  await queue.addBulk(some);
}
