// A steady flow of BullMQ jobs, with the same files as steady_jobs.py. Usage: node steady_jobs.mjs work|produce
import { appendFileSync, existsSync, readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { Queue, Worker } from "bullmq";

const connection = { url: process.env.REDIS_URL };
const report = (...details) => console.error("ERROR", ...details);

if (process.argv[2] === "work") {
  const worker = new Worker("steady", async (job) => appendFileSync("bullmq.ran", `${job.data.number}\n`), { connection });
  for (const event of ["error", "failed", "stalled"]) worker.on(event, report);
} else {
  const queue = new Queue("steady", { connection }).on("error", report);
  for (let number = readFileSync("bullmq.sent", "utf8").split("\n").length - 1; !existsSync("stop"); number++) {
    await queue.add("record", { number });
    appendFileSync("bullmq.sent", `${number}\n`);
    await sleep(300);
  }
  await queue.close();
}
