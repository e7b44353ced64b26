// The Keyspaces view.

import { element, formatBytes, formatCount, formatDuration, formatMilliseconds, styledText, table } from "./page.js";
import { latestVerdicts } from "./problems.js";

const LEADER_ROLES = new Set(["leader", "primary", "head"]);
const MAX_SHARDS = 200;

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

export function render({ cluster, clusterRates, keyspaceActions }) {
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
