// A steady flow of BullMQ jobs, as steady_flow.py describes it. Usage: node steady_jobs.mjs work|produce
import { appendFileSync, existsSync, readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { Queue, Worker } from "bullmq";

const url = process.env.REDIS_URL;
const connection = url === "sentinel" ? (await import("./connection.mjs")).connection : { url };
const backlog = Number(process.env.BACKLOG);
const durationsS = process.env.JOB_S.split(" ");
const pauseMs = 1000 * process.env.PAUSE_S;
const report = (...details) => console.error("ERROR", ...details);
const count = (name) => readFileSync(name, "utf8").split("\n").length;

async function run(job) {
  await sleep(1000 * durationsS[job.data.id.split("-")[1] % durationsS.length]);
  appendFileSync("bullmq.ran", `${job.data.id}\n`);
}

if (process.argv[2] === "work") {
  const worker = new Worker("steady", run, { connection });
  for (const event of ["error", "failed", "stalled"]) worker.on(event, report);
} else {
  const queue = new Queue("steady", { connection }).on("error", report);
  let number = 0;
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
    const id = `${process.pid}-${number++}`;
    try {
      await queue.add("record", { id }, { jobId: id });
      appendFileSync("bullmq.sent", `${id}\n`);
    } catch (error) {
      if (!backlog) throw error;
      report(error.message);
      appendFileSync("bullmq.refused", `${id}\n`);
    }
    await sleep(pauseMs);
  }
}
