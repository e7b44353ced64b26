// A steady flow of BullMQ jobs, as steady_flow.py describes it. Usage: node steady_jobs.mjs work|produce
import { randomUUID } from "node:crypto";
import { appendFileSync, existsSync, readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { Queue, Worker } from "bullmq";

const url = process.env.REDIS_URL;
const sentinels = [...url.matchAll(/sentinel:\/\/([^:]+):(\d+)/g)].map(([, host, port]) => ({ host, port: Number(port) }));
const connection = sentinels.length ? { sentinels, name: "mymaster" } : { url };
const backlog = Number(process.env.BACKLOG);
const jobMs = 1000 * process.env.JOB_S;
const pauseMs = backlog ? 50 : 300;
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
  while (true) {
    while (existsSync("bullmq.pause")) {
      appendFileSync(`${process.env.NAME}.paused`, "");
      await sleep(100);
    }
    const waiting = count("bullmq.sent") - count("bullmq.ran");
    if (waiting > Math.max(1, backlog) && !existsSync(`${process.env.NAME}.unlimited`)) {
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
}
