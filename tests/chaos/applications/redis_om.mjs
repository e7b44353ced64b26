// Redis OM compares error texts whole, and node-redis 4 reads FT.INFO by position. Usage: node redis_om.mjs PORT PORT
import { Repository, Schema } from "redis-om";
import { createClient } from "redis4";

const clients = await Promise.all(
  process.argv.slice(2, 4).map((port) => createClient({ url: `redis://127.0.0.1:${port}` }).connect()),
);
const schema = new Schema("shop", { name: { type: "text" }, place: { type: "point" } });
const [writer, reader] = clients.map((client) => new Repository(schema, client));
const names = async (search) => (await search.return.all()).map((shop) => shop.name);
const nearby = (circle) => circle.origin(179.99, -16.8).radius(5).kilometers;

await writer.createIndex(); // It first drops the index, which does not exist.
await writer.save({ name: "Island bakery", place: { longitude: -179.99, latitude: -16.8 } });
await writer.save({ name: "Harbour books", place: { longitude: 178.44, latitude: -18.14 } });
const found = {
  near: await names(reader.search().where("place").inRadius(nearby)),
  fuzzy: await names(reader.search().where("name").match("harbor", { fuzzyMatching: true })),
  documents: Number((await clients[1].ft.info(schema.indexName)).numDocs),
};
await writer.dropIndex();
found.error = await clients[1].ft.info(schema.indexName).catch((error) => error.message);
await Promise.all(clients.map((client) => client.quit()));
console.log(JSON.stringify(found));
