// Plain, delayed, retried and dependent jobs, with a worker at each node. Usage: node bullmq_flows.mjs PORT PORT COUNT
import { FlowProducer, Queue, QueueEvents, Worker } from "bullmq";

const [first, second] = process.argv.slice(2, 4).map((port) => ({ connection: { host: "127.0.0.1", port: +port } }));
const count = +process.argv[4];
const pages = [];

async function run(job) {
  if (job.name === "flaky" && job.attemptsMade === 0) throw new Error("first attempt");
  if (job.name === "parent") return Object.values(await job.getChildrenValues()).sort();
  if (job.name === "visit") pages.push(job.data.page);
  return job.name;
}

const queue = new Queue("flows", first);
const events = new QueueEvents("flows", second);
const flows = new FlowProducer(first);
const workers = [first, second].map((options) => new Worker("flows", run, options));
await Promise.all([events, ...workers].map((each) => each.waitUntilReady()));

await queue.addBulk(Array.from({ length: count }, (_, page) => ({ name: "visit", data: { page } })));
const children = ["a", "b"].map((name) => ({ name, queueName: "flows" }));
const jobs = [
  await queue.add("delayed", {}, { delay: 500 }),
  await queue.add("flaky", {}, { attempts: 2 }),
  (await flows.add({ name: "parent", queueName: "flows", children })).job,
];
const results = await Promise.all(jobs.map((job) => job.waitUntilFinished(events)));
const listed = (await queue.getWorkers()).length;
await Promise.all([...workers, events, flows, queue].map((each) => each.close()));
console.log(JSON.stringify({ pages: pages.sort((a, b) => a - b), results, workers: listed }));
