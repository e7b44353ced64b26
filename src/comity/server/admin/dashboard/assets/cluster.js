// Derives the state of nodes and shards from the status that the nodes report.

import { clipped, element, formatCount, styledText } from "./page.js";

export const LEADER_ROLES = new Set(["leader", "primary", "head"]);
const LEADER_MODES = new Set(["raft", "chain", "primary-backup"]);
const ABSENCE_LABELS = { "lost-data": "lost its data", unlinked: "not linked" };
const MAX_STATUS_AGE_MS = 4000;

/** Sets `down` on each node that the serving node cannot reach, and removes its outdated status, so that no view
 * shows it as current. Just after the page has opened or woken up, `isSettled` is false: peers are polled only on
 * demand, so a missing status does not mean anything yet. A status is as old as the pause since the previous poll. */
export function markUnreachable(cluster, isSettled, pauseMs) {
  const serving = cluster.nodes.find((row) => row.node === cluster.node).sight;
  // A node that the others refuse knows nothing about them.
  const isRefused = cluster.verdict.problems.some(({ name }) => name === "out-of-sight");
  for (const row of cluster.nodes) {
    if (isRefused) Object.assign(row, row.node === cluster.node ? { isRefused } : { isUnknown: true, sight: undefined });
    if (isRefused || row.node === cluster.node) continue;
    const isLinked = serving.linked.includes(row.node);
    const isCurrent = isLinked && row.sight && row.age_ms <= MAX_STATUS_AGE_MS + pauseMs;
    // A node that has just started is not connected to its peers yet.
    row.down = !isCurrent && serving.uptime_s >= 5 && (isSettled || !isLinked);
    if (!isCurrent) delete row.sight;
    row.cause = cluster.absences[row.node]?.cause;
    if (row.cause === "lost-data") row.down = true;
  }
}

/** Sets `down` on the serving node, after it has failed to answer the page. The page hears of the other nodes only
 * through that one, so their state becomes unknown. */
export function markServingNodeDown(cluster) {
  for (const row of cluster.nodes) {
    const isServing = row.node === cluster.node;
    Object.assign(row, { down: isServing, isUnknown: !isServing, sight: undefined, last_seen_s: null });
  }
}

/** Returns [CSS class, text] for a node's state. */
export function nodeState({ down, cause, isRefused, isUnknown, sight }) {
  if (down) return ["bad", ABSENCE_LABELS[cause] ?? "unreachable"];
  if (!sight) return ["faint", isUnknown ? "unknown" : "connecting"];
  return sight.ready ? ["good", "healthy"] : ["bad", isRefused ? "refused" : "not ready"];
}

/** Returns every shard with its keyspace, `leader`, `keys`, `bytes`, and `copies`, the state of each replica. */
export function describeShards(cluster) {
  const rows = new Map(cluster.nodes.map((row) => [row.node, row]));
  const isUnknown = cluster.nodes.every(({ sight, isRefused }) => !sight || isRefused);
  const reported = Map.groupBy(
    cluster.nodes.flatMap(({ node, sight }) => (sight?.groups ?? []).map((group) => ({ node, ...group }))),
    (group) => group.number,
  );
  const describe = (keyspace, shard) => {
    const reports = reported.get(shard.number) ?? [];
    const leader = reports.find((item) => LEADER_ROLES.has(item.role));
    const nodes = [...new Set([...shard.nodes, ...reports.map((item) => item.node)])].sort((a, b) => a - b);
    const copies = nodes.map((node) => {
      const [row, report] = [rows.get(node), reports.find((item) => item.node === node)];
      const absence = !row || row.down ? "unreachable" : row.sight ? "has no replica yet" : "";
      const behind = Math.max(0, ...reports.map((item) => item.lacks?.[node] ?? 0));
      return { ...report, node, behind, missing: report ? "" : absence };
    });
    // Followers apply entries later than their leader.
    const counted = leader ?? reports.reduce((best, item) => ((item.keys ?? -1) > (best?.keys ?? -1) ? item : best), undefined);
    const live = copies.filter(({ node, missing }) => !missing && shard.nodes.includes(node)).length;
    return {
      ...shard,
      keyspace,
      name: cluster.shard_names[shard.number],
      copies,
      live,
      isUnknown,
      leader: leader?.node,
      isLeaderless: !isUnknown && !leader && LEADER_MODES.has(keyspace.replication) && copies.every((item) => item.role || item.missing),
      isUnderReplicated: !isUnknown && live < shard.replicas,
      keys: counted?.keys,
      keys_estimated: counted?.keys_estimated,
      ...(shard.copies_per_key && ringKeys(shard, reports)),
      bytes: Math.max(0, ...reports.map((item) => item.bytes ?? 0)),
    };
  };
  return cluster.keyspaces.flatMap((keyspace) => keyspace.shards.map((shard) => describe(keyspace, shard)));
}

/** Estimates the keys of a shard whose nodes each store only a part of them. */
function ringKeys(shard, reports) {
  const known = reports.filter(({ node, keys }) => keys !== undefined && shard.nodes.includes(node));
  if (!known.length) return { keys: undefined, keys_estimated: false };
  const copies = (sumOf(known, "keys") / known.length) * shard.nodes.length;
  return { keys: Math.round(copies / shard.copies_per_key), keys_estimated: true };
}

export const sumOf = (items, field) => items.reduce((total, item) => total + (item[field] ?? 0), 0);

/** Formats the total number of keys in some shards or replicas. */
export function formatKeys(parts) {
  if (parts.every(({ keys }) => keys === undefined)) return "–";
  const prefix = parts.some(({ keys }) => keys === undefined) ? "at least " : parts.some((part) => part.keys_estimated) ? "about " : "";
  return prefix + sumOf(parts, "keys").toLocaleString("en");
}

/** Returns how many of some shards are under-replicated. */
export function underReplicatedText(shards) {
  if (shards.some((shard) => shard.isUnknown)) return "–";
  const count = shards.filter((shard) => shard.isUnderReplicated).length;
  return styledText(count > 0 && "warn", `${formatCount(count)} of ${formatCount(shards.length)}`);
}

/** Returns how to call a keyspace: by its database's number, or else by its name. */
export const keyspaceLabel = ({ name, database }) => (database || name.startsWith(":") ? `database ${database} (${name})` : name);

export const availabilityText = ({ reads, writes }) => (reads && writes ? "reads and writes" : reads ? "read-only" : writes ? "write-only" : "unavailable");

export const keyspaceLink = (keyspace) =>
  clipped(keyspace.name, element("a", { href: `#keyspaces/${encodeURIComponent(keyspace.name)}` }, keyspaceLabel(keyspace)));

export const nodeLink = (node) => element("a", { href: `#nodes/${node}`, class: "unbroken" }, `node ${node}`);
