// A steady flow of BullMQ jobs, as steady_flow.py describes it. Usage: node steady_jobs.mjs work|produce
import { randomUUID } from "node:crypto";
import { appendFileSync, existsSync, readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { Queue, Worker } from "bullmq";

const connection = { url: process.env.REDIS_URL };
const backlog = Number(process.env.BACKLOG);
const [jobMs, pauseMs] = backlog ? [100, 50] : [0, 300];
const report = (...details) => console.error("ERROR", ...details);
const count = (name) => readFileSync(name, "utf8").split("\n").length;

async function run(job) {
  await sleep(jobMs);
  appendFileSync("bullmq.ran", `${job.data.id}\n`);
}

if (process.argv[2] === "work") {
  const worker = new Worker("steady", run, { connection });
  for (const event of ["error", "failed", "stalled"]) worker.on(event, report);
} else {
  const queue = new Queue("steady", { connection }).on("error", report);
  while (!existsSync("stop")) {
    if (count("bullmq.sent") - count("bullmq.ran") > Math.max(1, backlog)) {
      await sleep(50);
      continue;
    }
    try {
      const id = randomUUID();
      await queue.add("record", { id });
      appendFileSync("bullmq.sent", `${id}\n`);
    } catch (error) {
      if (!backlog) throw error;
      report(error.message);
    }
    await sleep(pauseMs);
  }
  await queue.close();
}
