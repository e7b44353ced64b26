// Two socket.io servers, each with its own node and one client. Usage: node socket_io.mjs PORT PORT
import { once } from "node:events";
import { createServer } from "node:http";
import { createAdapter } from "@socket.io/redis-adapter";
import { createClient } from "redis4";
import { Server } from "socket.io";
import { io } from "socket.io-client";

async function start(port) {
  const publisher = createClient({ url: `redis://127.0.0.1:${port}` });
  const subscriber = publisher.duplicate();
  await Promise.all([publisher.connect(), subscriber.connect()]);
  const http = createServer();
  const server = new Server(http, { adapter: createAdapter(publisher, subscriber) });
  server.on("connection", (socket) => socket.join("room"));
  await subscriber.ping(); // The adapter has subscribed when this returns.
  await once(http.listen(0, "127.0.0.1"), "listening");
  const client = io(`http://127.0.0.1:${http.address().port}`);
  client.on("question", (answer) => answer("here"));
  await new Promise((resolve) => client.once("connect", resolve));
  return { server, client };
}

const sites = await Promise.all(process.argv.slice(2).map(start));
const sockets = await Promise.all(sites.map(async ({ server }) => (await server.fetchSockets()).length));
const arrivals = sites.map(({ client }) => new Promise((resolve) => client.once("news", resolve)));
sites[0].server.to("room").emit("news", "hello");
const news = await Promise.all(arrivals);
const answers = await sites[1].server.timeout(20_000).emitWithAck("question");
console.log(JSON.stringify({ sockets, news, answers }));
process.exit(0);
