// Finds what needs an operator's attention in the cluster's status.

import { availabilityText } from "./cluster.js";
import { scrubProblems } from "./integrity.js";
import { element, formatBytes, formatDateTime, formatDuration, shardName, styledText } from "./page.js";

const CERTIFICATE_WARNING_S = 14 * 86400;
const MAX_LISTED_KEYSPACES = 10;
const MAX_VERDICT_AGE_S = 3600;

/** Returns when the TLS certificate in a node's status expires. */
export function certificateText(cluster, status) {
  if (!status?.certificate_ends_s) return styledText("faint", "no TLS");
  const secondsLeft = status.certificate_ends_s - cluster.at_ms / 1000;
  const kind = secondsLeft <= 0 ? "bad" : secondsLeft < CERTIFICATE_WARNING_S && "warn";
  return element("span", { class: kind, title: formatDateTime(1000 * status.certificate_ends_s) }, secondsLeft > 0 ? `in ${formatDuration(secondsLeft)}` : "expired");
}

/** Alerts that the dashboard detects itself, sooner than the server does. */
const LOCAL_ALERTS = new Set(["node-away", "node-not-ready", "keyspace-unavailable", "disk-full-soon", "certificate-ends", "promise-broken", "replicas-differ", "repair-waiting"]);

/** Returns the problems that need an operator's attention, as {kind, text, remedy}. */
export function findProblems({ cluster, error }) {
  if (error) return [{ kind: "bad", text: error }];
  const results = [];
  const add = (kind, rule, text) => results.push({ kind, text, remedy: cluster.remedies[rule] });
  const now = cluster.at_ms / 1000;
  if (cluster.quorum_lost) results.push({ kind: "bad", text: `${cluster.quorum_lost.replace("the", "The")}.`, remedy: cluster.quorum_remedy });
  for (const row of cluster.nodes) {
    const { node, sight } = row;
    if (row.down) add("bad", "node-away", `Node ${node} is unreachable.`);
    else if (sight) {
      const secondsLeft = sight.certificate_ends_s - now;
      if (!sight.ready) add("bad", "node-not-ready", `Node ${node}: ${sight.health}.`);
      if (sight.disk_bytes && sight.disk_free_bytes < sight.disk_bytes / 10)
        add("warn", "disk-full-soon", `Node ${node} is low on disk space: ${formatBytes(sight.disk_free_bytes)} free.`);
      if (sight.certificate_ends_s && secondsLeft < CERTIFICATE_WARNING_S)
        add("warn", "certificate-ends", `The TLS certificate of node ${node} ${secondsLeft > 0 ? `expires in ${formatDuration(secondsLeft)}` : "has expired"}.`);
    }
  }
  const faults = Object.entries(cluster.availability ?? {}).filter(([, here]) => here.reason && !here.is_intended);
  if (faults.length) {
    const listed = faults.slice(0, MAX_LISTED_KEYSPACES).map(([name, here]) => `${name} is ${availabilityText(here)}`);
    const rest = faults.length > listed.length ? `, and ${faults.length - listed.length} more keyspaces are affected` : "";
    add("bad", "keyspace-unavailable", `At node ${cluster.node}, ${listed.join(", ")}${rest}.`);
  }
  for (const { keyspace, level, holds, history } of latestVerdicts(cluster).values()) {
    if (!holds) add("bad", "promise-broken", `Keyspace ${keyspace} is not ${level}. The history is in ${history}.`);
  }
  for (const { kind, rule, text } of scrubProblems(cluster.nodes.map(({ sight }) => sight))) add(kind, rule, text);
  for (const { name, text, since_ms: since } of cluster.alerts) {
    const [rule, ...subject] = name.split(" ");
    if (!LOCAL_ALERTS.has(rule)) add("bad", rule, `${shardName(subject.join(" "))}: ${text} (active for ${formatDuration((cluster.at_ms - since) / 1000)}).`);
  }
  for (const group of cluster.nodes.flatMap(({ sight }) => sight?.groups ?? [])) {
    for (const [node, progress] of Object.entries(group.catching_up ?? {})) {
      const keyspace = cluster.keyspaces.find(({ shards }) => shards.some(({ number }) => number === group.number));
      results.push({ kind: "warn", text: `Node ${node} is catching up on ${keyspace?.name ?? group.number}: ${progress}.` });
    }
  }
  for (const { name, trouble } of cluster.keyspaces)
    if (trouble) results.push({ kind: "warn", text: `Keyspace ${name}: ${trouble}` });
  return results;
}

/** Returns each keyspace's newest verdict from `comity probe`, across all nodes. */
export function latestVerdicts(cluster) {
  const results = new Map();
  for (const { sight } of cluster.nodes) {
    for (const verdict of sight?.verdicts ?? []) {
      if (cluster.at_ms / 1000 - verdict.at_s < MAX_VERDICT_AGE_S && !(results.get(verdict.keyspace)?.at_s > verdict.at_s)) results.set(verdict.keyspace, verdict);
    }
  }
  return results;
}
