// The table of shards, for the pages of keyspaces and nodes.

import { formatKeys, keyspaceLink, nodeLink } from "./cluster.js";
import { clipped, element, formatBytes, formatCount, formatEntries, styledText, table } from "./page.js";

const MAX_SHARDS = 200;

function keyRangeLabel({ keyspace: { partition, shards }, start }) {
  if (shards.length === 1) return "all";
  if (partition === "hash") return `from\u00a0slot\u00a0${start}`;
  return start === "" ? "from the first key" : clipped(`from ${start}`);
}

/** Returns the number by which events call a shard. They call a keyspace's original shard by the keyspace's name alone. */
const shardNumber = ({ name }) => name?.match(/.:(\d+)$/)?.[1] ?? "–";

function replicaCell({ node, behind, missing, trouble, role }) {
  const problem = missing || trouble;
  const detail = [role, behind && `${formatEntries(behind)} behind`].filter(Boolean).join(", ");
  return element("span", {}, `node ${node} `, problem ? styledText("bad", problem) : styledText("faint", detail));
}

/** Returns a heading and a table. Of too many shards, it lists those with a problem and then the busiest. */
export function shardTable(shards, clusterRates) {
  const rate = ({ number }) => clusterRates.groupRate(number);
  const hasProblem = (shard) => shard.isLeaderless || shard.isUnderReplicated;
  const shown = new Set(shards.toSorted((a, b) => hasProblem(b) - hasProblem(a) || rate(b) - rate(a)).slice(0, MAX_SHARDS));
  return [
    element("h2", {}, shards.length > MAX_SHARDS ? `${MAX_SHARDS} of ${formatCount(shards.length)} shards: those with a problem, and the busiest` : "Shards"),
    table(
      [
        ["Keyspace", ({ keyspace }) => keyspaceLink(keyspace)],
        ["Shard", shardNumber, true],
        ["Key range", keyRangeLabel],
        ["Leader", ({ leader, isLeaderless }) => (leader ? nodeLink(leader) : isLeaderless ? styledText("bad", "none") : "–")],
        ["Keys", (shard) => formatKeys([shard]), true],
        ["Size", ({ bytes }) => formatBytes(bytes), true],
        ["ops/s", (shard) => clusterRates.format(rate(shard)), true],
        ["Live", (shard) => (shard.isUnknown ? "–" : styledText(shard.isUnderReplicated && "warn", `${shard.live} of ${shard.replicas}`)), true],
        ["Replicas", ({ copies }) => element("span", { class: "replicas" }, copies.map(replicaCell)), "prose"],
      ],
      shards.filter((shard) => shown.has(shard)),
    ),
  ];
}
