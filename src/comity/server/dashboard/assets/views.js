// The dashboard's views, each a function from the cluster's state to DOM elements.

import { percentile } from "./figures.js";
import { formatBytes, formatTime, commandName, formatCount, formatDuration, element, formatMilliseconds, shardName, shownFields, table } from "./page.js";

export { traces } from "./traces.js";

const LEADER_ROLES = new Set(["leader", "primary", "head"]);
const CERTIFICATE_WARNING_S = 14 * 86400;
const MAX_SHARDS = 200;
const MAX_VERDICT_AGE_S = 3600;

/** Returns true if the node that serves the dashboard considers this node down. */
function isUnreachable(cluster, { node, sight, age_ms: age }) {
  const servingNode = cluster.nodes.find((item) => item.node === cluster.node);
  if (servingNode?.sight?.uptime_s < 5) return false; // A node that has just started is not connected to its peers yet.
  return !sight || age > 5000 || (node !== cluster.node && !servingNode?.sight?.linked.includes(node));
}

/** Alerts that the dashboard detects itself, sooner than the server does. */
const LOCAL_ALERTS = new Set(["node-away", "node-not-ready", "disk-full-soon", "certificate-ends", "promise-broken"]);

/** Returns the problems that need an operator's attention, as {kind, text, remedy}. */
export function findProblems({ cluster, error }) {
  if (error) return [{ kind: "bad", text: error }];
  const results = [];
  const add = (kind, rule, text) => results.push({ kind, text, remedy: cluster.remedies[rule] });
  const now = cluster.at_ms / 1000;
  for (const row of cluster.nodes) {
    const { node, sight } = row;
    if (isUnreachable(cluster, row)) add("bad", "node-away", `Node ${node} is unreachable.`);
    else if (sight) {
      const secondsLeft = sight.certificate_ends_s - now;
      if (!sight.ready) add("bad", "node-not-ready", `Node ${node}: ${sight.health}.`);
      if (sight.disk_bytes && sight.disk_free_bytes < sight.disk_bytes / 10)
        add("warn", "disk-full-soon", `Node ${node} is low on disk space: ${formatBytes(sight.disk_free_bytes)} free.`);
      if (sight.certificate_ends_s && secondsLeft < CERTIFICATE_WARNING_S)
        add("warn", "certificate-ends", `The TLS certificate of node ${node} ${secondsLeft > 0 ? `expires in ${formatDuration(secondsLeft)}` : "has expired"}.`);
    }
  }
  for (const { keyspace, level, holds, history } of latestVerdicts(cluster).values()) {
    if (!holds) add("bad", "promise-broken", `Keyspace ${keyspace} is not ${level}. The history is in ${history}.`);
  }
  for (const { name, text, since_ms: since } of cluster.alerts) {
    const [rule, ...subject] = name.split(" ");
    if (!LOCAL_ALERTS.has(rule)) add("bad", rule, `${shardName(subject.join(" "))}: ${text} (active for ${formatDuration((cluster.at_ms - since) / 1000)}).`);
  }
  for (const { name, trouble } of cluster.keyspaces)
    if (trouble) results.push({ kind: "warn", text: `Keyspace ${name}: ${trouble}` });
  return results;
}

/** Returns each keyspace's newest verdict from `comity probe`, across all nodes. */
function latestVerdicts(cluster) {
  const results = new Map();
  for (const { sight } of cluster.nodes) {
    for (const verdict of sight?.verdicts ?? []) {
      if (cluster.at_ms / 1000 - verdict.at_s < MAX_VERDICT_AGE_S && !(results.get(verdict.keyspace)?.at_s > verdict.at_s)) results.set(verdict.keyspace, verdict);
    }
  }
  return results;
}

const styledText = (kind, text) => element("span", { class: kind }, text);

export function overview({ cluster, clusterRates }) {
  const leaderCount = ({ sight }) => sight?.groups.filter((group) => LEADER_ROLES.has(group.role)).length;
  const rates = ({ node }) => clusterRates.nodes.get(node);
  const rateCell = (format) => (row) => (row.sight && rates(row) ? format(rates(row), row.sight) : "–");
  const state = (row) => {
    if (isUnreachable(cluster, row)) return styledText("bad", "unreachable");
    if (!row.sight) return "–";
    return row.sight.ready ? styledText("good", "healthy") : styledText("bad", "not ready");
  };
  return [
    Object.entries(cluster.silences).map(([rule, until]) =>
      element("p", { class: "faint" }, `Alert ${rule} is silenced${until ? ` until ${new Date(1000 * until).toLocaleString("en-GB")}` : ""}.`),
    ),
    element("h2", {}, "Nodes"),
    table(
      [
        ["Node", ({ node }) => [`${node}`, node === cluster.leader ? styledText("faint", " (metadata leader)") : ""]],
        ["State", state],
        ["Shards led", (row) => (row.sight ? `${leaderCount(row)} of ${row.sight.groups.length}` : "–"), true],
        ["ops/s", rateCell((item) => formatCount(item.rate)), true],
        ["Latency p99", rateCell((item) => formatMilliseconds(percentile(item.buckets, cluster.edges_ns, 0.99))), true],
        ["WAL fsync p99", rateCell((item) => formatMilliseconds(percentile(item.sync, cluster.edges_ns, 0.99))), true],
        ["CPU", rateCell((item) => `${Math.round(100 * item.busy)} %`), true],
        ["Memory", ({ sight }) => formatBytes(sight?.memory_bytes), true],
        ["Disk free", ({ sight }) => formatBytes(sight?.disk_free_bytes), true],
        ["Clients", ({ sight }) => (sight ? formatCount(sight.clients) : "–"), true],
        ["Uptime", ({ sight }) => (sight ? formatDuration(sight.uptime_s) : "–"), true],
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
function groupPlacement(cluster, number) {
  const replicas = cluster.nodes.flatMap(({ node, sight }) =>
    (sight?.groups ?? []).filter((group) => group.number === number).map((group) => ({ node, ...group })),
  );
  const leader = replicas.find((item) => LEADER_ROLES.has(item.role));
  const lagOf = (node) => Math.max(0, ...replicas.map((item) => item.lacks?.[node] ?? 0));
  return {
    replicas: replicas.map((item) => ({ ...item, behind: lagOf(item.node) })),
    leader: leader?.node,
    size: Math.max(0, ...replicas.map((item) => item.bytes ?? 0)),
  };
}

function guaranteeCell(cluster, { name, level }) {
  const verdict = latestVerdicts(cluster).get(name);
  if (!verdict) return [level, styledText("faint", " (not probed)")];
  const [now, checked] = [cluster.at_ms / 1000, verdict.at_s];
  if (!verdict.holds) return styledText("bad", `${verdict.level}: violated, see ${verdict.history}`);
  const summary = `${verdict.level}: verified for ${formatDuration(now - verdict.since_s)}, ${formatCount(verdict.operations)} operations`;
  return [
    styledText(now - checked < 60 ? "good" : "warn", summary),
    styledText("faint", `, checked ${formatDuration(Math.max(0, now - checked))} ago`),
    verdict.unavailable_ms ? styledText("warn", `, unavailable for ${formatMilliseconds(verdict.unavailable_ms)}`) : "",
  ];
}

/** Returns how to call a keyspace: by its database's number, or else by its name. */
const keyspaceLabel = ({ name, database }) => (database || name.startsWith(":") ? `database ${database} (${name})` : name);

export function keyspaces({ cluster, clusterRates, keyspaceActions }) {
  const rate = ({ shards }) => shards.reduce((all, { number }) => all + clusterRates.groupRate(number), 0);
  const placementOf = (shard) => groupPlacement(cluster, shard.number);
  const actions = ({ name, partition, replication, shards }) =>
    element("span", { class: "tools" }, [
      partition && element("button", { type: "button", onclick: () => keyspaceActions.reshard(name, shards.length) }, "Reshard"),
      replication === "raft" && name !== "default" && element("button", { type: "button", onclick: () => keyspaceActions.transferLeader(name) }, "Transfer leader"),
      name !== "default" && element("button", { type: "button", onclick: () => keyspaceActions.drop(name) }, "Drop"),
    ]);
  const columns = [
    ["Keyspace", (row) => element("strong", {}, keyspaceLabel(row))],
    ["Replication mode", ({ replication }) => replication],
    ["Guarantee", (row) => guaranteeCell(cluster, row)],
    ["State", ({ state, stage }) => (stage ? styledText("warn", `${state}: ${stage}`) : state)],
    ["Shards", ({ shards }) => formatCount(shards.length), true],
    ["ops/s", (row) => formatCount(rate(row)), true],
    ["Size", ({ shards }) => formatBytes(shards.reduce((all, shard) => all + placementOf(shard).size, 0)), true],
  ];
  if (cluster.user) columns.push(["", actions]);
  const hashPartitioned = cluster.keyspaces.filter(({ partition, shards }) => partition === "hash" && shards.length > 1);
  const all = cluster.keyspaces.flatMap((item) => item.shards.map((shard) => ({ keyspace: item, ...shard })));
  const cutoffRate = all.map(({ number }) => clusterRates.groupRate(number)).sort((a, b) => b - a)[MAX_SHARDS] ?? -1;
  const busiest = all.filter(({ number }) => clusterRates.groupRate(number) > cutoffRate);
  return [
    element("h2", {}, "Keyspaces"),
    table(columns, cluster.keyspaces),
    hashPartitioned.map((item) => [element("h2", {}, `Load by shard: ${keyspaceLabel(item)} (ops/s)`), heatMap(item, clusterRates)]),
    element("h2", {}, all.length > MAX_SHARDS ? `The ${MAX_SHARDS} busiest of ${all.length} shards` : "Shards"),
    table(
      [
        ["Keyspace", ({ keyspace }) => keyspaceLabel(keyspace)],
        ["Key range", ({ keyspace, start }) => keyRangeLabel(keyspace, start)],
        ["Leader", (shard) => (placementOf(shard).leader ? `node ${placementOf(shard).leader}` : "–")],
        ["ops/s", ({ number }) => formatCount(clusterRates.groupRate(number)), true],
        ["Replicas", (shard) => element("div", {}, placementOf(shard).replicas.map(replicaCell))],
      ],
      busiest,
    ),
  ];
}

function keyRangeLabel({ partition, shards }, start) {
  if (shards.length === 1) return "all";
  if (partition === "hash") return `from slot ${start}`;
  return start === "" ? "from the first key" : `from ${start}`;
}

function replicaCell({ node, behind, trouble, role }) {
  if (trouble) return element("div", { class: "bad" }, `node ${node}: ${trouble}`);
  return element("div", {}, `node ${node} `, styledText("faint", `${role}${behind ? `, ${formatCount(behind)} ${behind === 1 ? "entry" : "entries"} behind` : ""}`));
}

/** Draws a heat map of the load across hash slots. */
function heatMap({ shards }, clusterRates) {
  const rates = shards.map(({ number }) => clusterRates.groupRate(number));
  const maxRate = Math.max(1, ...rates);
  return element(
    "div",
    { class: "slots", role: "img", "aria-label": "Operations per second by slot range" },
    shards.map(({ start }, at) => {
      const end = shards[at + 1]?.start ?? 16384;
      const style = { "flex-grow": `${end - start}`, "--heat": `${Math.round((100 * rates[at]) / maxRate)}%` };
      return element("span", { style, title: `slots ${start} to ${end - 1}: ${formatCount(rates[at])} ops/s` }, formatCount(rates[at]));
    }),
  );
}

export function commands({ cluster, clusterRates }) {
  const edges = cluster.edges_ns;
  const slow = cluster.nodes.flatMap(({ node, sight }) => (sight?.slow ?? []).map((item) => ({ node, ...item })));
  slow.sort((a, b) => b.at_s - a.at_s);
  const errors = {};
  for (const { sight } of cluster.nodes)
    for (const [name, occurrences] of Object.entries(sight?.errors ?? {})) errors[name] = (errors[name] ?? 0) + occurrences;
  const keys = cluster.nodes.flatMap(({ node, sight }) => (sight?.keys ?? []).map((item) => ({ node, share: 0, bytes: 0, ...item })));
  keys.sort((a, b) => b.share - a.share || b.bytes - a.bytes);
  return [
    element("h2", {}, "Current traffic"),
    table(
      [
        ["Command", ([name]) => element("code", {}, name)],
        ["ops/s", ([, { rate }]) => formatCount(rate), true],
        ["Median", ([, { buckets }]) => formatMilliseconds(percentile(buckets, edges, 0.5)), true],
        ["p99", ([, { buckets }]) => formatMilliseconds(percentile(buckets, edges, 0.99)), true],
        ["p99.9", ([, { buckets }]) => formatMilliseconds(percentile(buckets, edges, 0.999)), true],
      ],
      clusterRates.commands(),
    ),
    element("h2", {}, "Hot and large keys"),
    table(
      [
        ["Key", ({ key }) => element("code", {}, key)],
        ["% of traffic", ({ node, share }) => (share ? `${Math.round(100 * share)} % on node ${node}` : "–"), true],
        ["Size", ({ bytes: size }) => formatBytes(size), true],
      ],
      keys.slice(0, 20),
    ),
    element("h2", {}, "Errors since node start"),
    table(
      [
        ["Error", ([name]) => element("code", {}, name)],
        ["Count", ([, occurrences]) => formatCount(occurrences), true],
      ],
      Object.entries(errors),
    ),
    element("h2", {}, "Slow commands"),
    table(
      [
        ["Time", ({ at_s: at }) => new Date(1000 * at).toLocaleString("en-GB")],
        ["Duration", ({ took_us: durationUs }) => formatMilliseconds(durationUs / 1000), true],
        ["Node", ({ node }) => `${node}`, true],
        ["Command", ({ words: command }) => element("code", {}, commandName(command))],
        ["Client", ({ client }) => client],
      ],
      slow.slice(0, 40),
    ),
  ];
}

/** Returns an event's displayed text, for searching. */
const searchText = ({ at, node, name, message, fields }) =>
  [formatTime(at / 1e6), `node ${node}`, message, name, ...shownFields(fields).flat()].join(" ").toLowerCase();

export function events({ events: allEvents, filter }) {
  const fields = ({ fields: eventFields }) =>
    shownFields(eventFields).map(([name, value]) => element("span", {}, styledText("faint", `${name} `), `${value} `));
  const matching = allEvents.filter(
    (event) =>
      (!filter.level || event.level !== "info") &&
      searchText(event).includes(filter.text.toLowerCase()),
  );
  return [
    element(
      "p",
      { class: "faint" },
      `${formatCount(matching.length)} of ${formatCount(allEvents.length)} recent events. Newest first, in causal order.`,
    ),
    table(
      [
        ["Time", ({ at }) => formatTime(at / 1e6)],
        ["Node", ({ node }) => `${node}`, true],
        ["Event", ({ level, message }) => styledText(level, message)],
        ["Details", fields],
      ],
      matching.slice(-300).reverse(),
    ),
  ];
}
