// The dashboard's views, each a function from the cluster's state to DOM elements.

import { percentile } from "./figures.js";
import { bytes, clock, commandName, count, duration, element, milliseconds, shardName, shownFields, table } from "./page.js";

export { traces } from "./traces.js";

const LEADING = new Set(["leader", "primary", "head"]);
const SOON_S = 14 * 86400;
const MOST_SHARDS = 200;
const OLD_S = 3600;

/** Returns true if the node that serves the dashboard considers this node down. */
function away(cluster, { node, sight, age_ms: age }) {
  const asked = cluster.nodes.find((each) => each.node === cluster.node);
  if (asked?.sight?.uptime_s < 5) return false; // A node that has just started is not connected to its peers yet.
  return !sight || age > 5000 || (node !== cluster.node && !asked?.sight?.linked.includes(node));
}

/** Alerts that the dashboard detects itself, sooner than the server does. */
const OWN = new Set(["node-away", "node-not-ready", "disk-full-soon", "certificate-ends", "promise-broken"]);

/** Returns the problems that need an operator's attention, as {kind, text, remedy}. */
export function troubles({ cluster, error }) {
  if (error) return [{ kind: "bad", text: error }];
  const found = [];
  const add = (kind, rule, text) => found.push({ kind, text, remedy: cluster.remedies[rule] });
  const now = cluster.at_ms / 1000;
  for (const row of cluster.nodes) {
    const { node, sight } = row;
    if (away(cluster, row)) add("bad", "node-away", `Node ${node} is unreachable.`);
    else if (sight) {
      const left = sight.certificate_ends_s - now;
      if (!sight.ready) add("bad", "node-not-ready", `Node ${node}: ${sight.health}.`);
      if (sight.disk_bytes && sight.disk_free_bytes < sight.disk_bytes / 10)
        add("warn", "disk-full-soon", `Node ${node} is low on disk space: ${bytes(sight.disk_free_bytes)} free.`);
      if (sight.certificate_ends_s && left < SOON_S)
        add("warn", "certificate-ends", `The TLS certificate of node ${node} ${left > 0 ? `expires in ${duration(left)}` : "has expired"}.`);
    }
  }
  for (const { keyspace, level, holds, history } of verdicts(cluster).values()) {
    if (!holds) add("bad", "promise-broken", `Keyspace ${keyspace} is not ${level}. The history is in ${history}.`);
  }
  for (const { name, text, since_ms: since } of cluster.alerts) {
    const [rule, ...subject] = name.split(" ");
    if (!OWN.has(rule)) add("bad", rule, `${shardName(subject.join(" "))}: ${text} (active for ${duration((cluster.at_ms - since) / 1000)}).`);
  }
  for (const { name, trouble } of cluster.keyspaces)
    if (trouble) found.push({ kind: "warn", text: `Keyspace ${name}: ${trouble}` });
  return found;
}

/** Returns each keyspace's newest verdict from `comity watch`, across all nodes. */
function verdicts(cluster) {
  const found = new Map();
  for (const { sight } of cluster.nodes) {
    for (const verdict of sight?.verdicts ?? []) {
      if (cluster.at_ms / 1000 - verdict.at_s < OLD_S && !(found.get(verdict.keyspace)?.at_s > verdict.at_s)) found.set(verdict.keyspace, verdict);
    }
  }
  return found;
}

const word = (kind, text) => element("span", { class: kind }, text);

export function overview({ cluster, figures }) {
  const leads = ({ sight }) => sight?.groups.filter((group) => LEADING.has(group.role)).length;
  const rates = ({ node }) => figures.nodes.get(node);
  const of = (tell) => (row) => (row.sight && rates(row) ? tell(rates(row), row.sight) : "–");
  const state = (row) => {
    if (away(cluster, row)) return word("bad", "unreachable");
    if (!row.sight) return "–";
    return row.sight.ready ? word("good", "healthy") : word("bad", "not ready");
  };
  return [
    Object.entries(cluster.silences).map(([rule, until]) =>
      element("p", { class: "faint" }, `Alert ${rule} is silenced${until ? ` until ${new Date(1000 * until).toLocaleString("en-GB")}` : ""}.`),
    ),
    element("h2", {}, "Nodes"),
    table(
      [
        ["Node", ({ node }) => [`${node}`, node === cluster.leader ? word("faint", " (metadata leader)") : ""]],
        ["State", state],
        ["Shards led", (row) => (row.sight ? `${leads(row)} of ${row.sight.groups.length}` : "–"), true],
        ["ops/s", of((each) => count(each.rate)), true],
        ["Latency p99", of((each) => milliseconds(percentile(each.buckets, cluster.edges_ns, 0.99))), true],
        ["WAL fsync p99", of((each) => milliseconds(percentile(each.sync, cluster.edges_ns, 0.99))), true],
        ["CPU", of((each) => `${Math.round(100 * each.busy)} %`), true],
        ["Memory", ({ sight }) => bytes(sight?.memory_bytes), true],
        ["Disk free", ({ sight }) => bytes(sight?.disk_free_bytes), true],
        ["Clients", ({ sight }) => (sight ? count(sight.clients) : "–"), true],
        ["Uptime", ({ sight }) => (sight ? duration(sight.uptime_s) : "–"), true],
        ["Version", ({ sight }) => sight?.version ?? "–"],
      ],
      cluster.nodes,
    ),
    element("h2", {}, "Automatic actions"),
    cluster.decisions.length
      ? table(
          [
            ["Time", ({ at_ms: at }) => new Date(at).toLocaleString("en-GB")],
            ["Action", ({ reason }) => shardName(reason)],
          ],
          cluster.decisions.slice(-8).reverse(),
        )
      : element("p", { class: "faint" }, "None"),
  ];
}

/** Returns a group's leader and its known replicas. */
function placed(cluster, number) {
  const replicas = cluster.nodes.flatMap(({ node, sight }) =>
    (sight?.groups ?? []).filter((group) => group.number === number).map((group) => ({ node, ...group })),
  );
  const leader = replicas.find((each) => LEADING.has(each.role));
  const lacks = (node) => Math.max(0, ...replicas.map((each) => each.lacks?.[node] ?? 0));
  return {
    replicas: replicas.map((each) => ({ ...each, behind: lacks(each.node) })),
    leader: leader?.node,
    size: Math.max(0, ...replicas.map((each) => each.bytes ?? 0)),
  };
}

function promise(cluster, { name, level }) {
  const verdict = verdicts(cluster).get(name);
  if (!verdict) return [level, word("faint", " (not probed)")];
  const [now, checked] = [cluster.at_ms / 1000, verdict.at_s];
  if (!verdict.holds) return word("bad", `${verdict.level}: violated, see ${verdict.history}`);
  const held = `${verdict.level}: verified for ${duration(now - verdict.since_s)}, ${count(verdict.operations)} operations`;
  return [
    word(now - checked < 60 ? "good" : "warn", held),
    word("faint", `, checked ${duration(Math.max(0, now - checked))} ago`),
    verdict.unavailable_ms ? word("warn", `, unavailable for ${milliseconds(verdict.unavailable_ms)}`) : "",
  ];
}

export function keyspaces({ cluster, figures, act }) {
  const rate = ({ shards }) => shards.reduce((all, { number }) => all + figures.of(number), 0);
  const where = (shard) => placed(cluster, shard.number);
  const actions = ({ name, partition, replication, shards }) =>
    element("span", { class: "tools" }, [
      partition && element("button", { type: "button", onclick: () => act.divide(name, shards.length) }, "Reshard"),
      replication === "raft" && name !== "default" && element("button", { type: "button", onclick: () => act.lead(name) }, "Transfer leader"),
      name !== "default" && element("button", { type: "button", onclick: () => act.drop(name) }, "Drop"),
    ]);
  const columns = [
    ["Keyspace", ({ name }) => element("strong", {}, name)],
    ["Replication mode", ({ replication }) => replication],
    ["Guarantee", (row) => promise(cluster, row)],
    ["State", ({ state, stage }) => (stage ? word("warn", `${state}: ${stage}`) : state)],
    ["Shards", ({ shards }) => count(shards.length), true],
    ["ops/s", (row) => count(rate(row)), true],
    ["Size", ({ shards }) => bytes(shards.reduce((all, shard) => all + where(shard).size, 0)), true],
  ];
  if (cluster.user) columns.push(["", actions]);
  const divided = cluster.keyspaces.filter(({ partition, shards }) => partition === "hash" && shards.length > 1);
  const all = cluster.keyspaces.flatMap((each) => each.shards.map((shard) => ({ keyspace: each, ...shard })));
  const least = all.map(({ number }) => figures.of(number)).sort((one, other) => other - one)[MOST_SHARDS] ?? -1;
  const busiest = all.filter(({ number }) => figures.of(number) > least);
  return [
    element("h2", {}, "Keyspaces"),
    table(columns, cluster.keyspaces),
    divided.map((each) => [element("h2", {}, `Load by shard: ${each.name} (ops/s)`), heat(each, figures)]),
    element("h2", {}, all.length > MOST_SHARDS ? `The ${MOST_SHARDS} busiest of ${all.length} shards` : "Shards"),
    table(
      [
        ["Keyspace", ({ keyspace }) => keyspace.name],
        ["Key range", ({ keyspace, start }) => keysFrom(keyspace, start)],
        ["Leader", (shard) => (where(shard).leader ? `node ${where(shard).leader}` : "–")],
        ["ops/s", ({ number }) => count(figures.of(number)), true],
        ["Replicas", (shard) => element("div", {}, where(shard).replicas.map(replicaOf))],
      ],
      busiest,
    ),
  ];
}

function keysFrom({ partition, shards }, start) {
  if (shards.length === 1) return "all";
  if (partition === "hash") return `from slot ${start}`;
  return start === "" ? "from the first key" : `from ${start}`;
}

function replicaOf({ node, behind, trouble, role }) {
  if (trouble) return element("div", { class: "bad" }, `node ${node}: ${trouble}`);
  return element("div", {}, `node ${node} `, word("faint", `${role}${behind ? `, ${count(behind)} ${behind === 1 ? "entry" : "entries"} behind` : ""}`));
}

/** Draws a heat map of the load across hash slots. */
function heat({ shards }, figures) {
  const rates = shards.map(({ number }) => figures.of(number));
  const most = Math.max(1, ...rates);
  return element(
    "div",
    { class: "slots", role: "img", "aria-label": "Operations per second by slot range" },
    shards.map(({ start }, at) => {
      const end = shards[at + 1]?.start ?? 16384;
      const style = { "flex-grow": `${end - start}`, "--heat": `${Math.round((100 * rates[at]) / most)}%` };
      return element("span", { style, title: `slots ${start} to ${end - 1}: ${count(rates[at])} ops/s` }, count(rates[at]));
    }),
  );
}

export function commands({ cluster, figures }) {
  const edges = cluster.edges_ns;
  const slow = cluster.nodes.flatMap(({ node, sight }) => (sight?.slow ?? []).map((each) => ({ node, ...each })));
  slow.sort((one, other) => other.at_s - one.at_s);
  const errors = {};
  for (const { sight } of cluster.nodes)
    for (const [name, times] of Object.entries(sight?.errors ?? {})) errors[name] = (errors[name] ?? 0) + times;
  const keys = cluster.nodes.flatMap(({ node, sight }) => (sight?.keys ?? []).map((each) => ({ node, share: 0, bytes: 0, ...each })));
  keys.sort((one, other) => other.share - one.share || other.bytes - one.bytes);
  return [
    element("h2", {}, "Current traffic"),
    table(
      [
        ["Command", ([name]) => element("code", {}, name)],
        ["ops/s", ([, { rate }]) => count(rate), true],
        ["Median", ([, { buckets }]) => milliseconds(percentile(buckets, edges, 0.5)), true],
        ["p99", ([, { buckets }]) => milliseconds(percentile(buckets, edges, 0.99)), true],
        ["p99.9", ([, { buckets }]) => milliseconds(percentile(buckets, edges, 0.999)), true],
      ],
      figures.commands(),
    ),
    element("h2", {}, "Hot and large keys"),
    table(
      [
        ["Key", ({ key }) => element("code", {}, key)],
        ["% of traffic", ({ node, share }) => (share ? `${Math.round(100 * share)} % on node ${node}` : "–"), true],
        ["Size", ({ bytes: size }) => bytes(size), true],
      ],
      keys.slice(0, 20),
    ),
    element("h2", {}, "Errors since node start"),
    table(
      [
        ["Error", ([name]) => element("code", {}, name)],
        ["Count", ([, times]) => count(times), true],
      ],
      Object.entries(errors),
    ),
    element("h2", {}, "Slow commands"),
    table(
      [
        ["Time", ({ at_s: at }) => new Date(1000 * at).toLocaleString("en-GB")],
        ["Duration", ({ took_us: took }) => milliseconds(took / 1000), true],
        ["Node", ({ node }) => `${node}`, true],
        ["Command", ({ words }) => element("code", {}, commandName(words))],
        ["Client", ({ client }) => client],
      ],
      slow.slice(0, 40),
    ),
  ];
}

/** Returns an event's displayed text, for searching. */
const words = ({ at, node, name, message, fields }) =>
  [clock(at / 1e6), `node ${node}`, message, name, ...shownFields(fields).flat()].join(" ").toLowerCase();

export function events({ events: known, filter }) {
  const fields = ({ fields: given }) =>
    shownFields(given).map(([name, value]) => element("span", {}, word("faint", `${name} `), `${value} `));
  const chosen = known.filter(
    (event) =>
      (!filter.level || event.level !== "info") &&
      words(event).includes(filter.text.toLowerCase()),
  );
  return [
    element(
      "p",
      { class: "faint" },
      `${count(chosen.length)} of ${count(known.length)} recent events. Newest first, in causal order.`,
    ),
    table(
      [
        ["Time", ({ at }) => clock(at / 1e6)],
        ["Node", ({ node }) => `${node}`, true],
        ["Event", ({ level, message }) => word(level, message)],
        ["Details", fields],
      ],
      chosen.slice(-300).reverse(),
    ),
  ];
}
