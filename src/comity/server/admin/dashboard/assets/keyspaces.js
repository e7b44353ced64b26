// The Keyspaces view, and the page of one keyspace.

import { actionButtons } from "./actions.js";
import { availabilityText, formatKeys, keyspaceLabel, keyspaceLink, sumOf, underReplicatedText } from "./cluster.js";
import { element, facts, formatBytes, formatCount, formatDuration, formatMilliseconds, styledText, table, tiles } from "./page.js";
import { latestVerdicts, verifiedSeconds } from "./problems.js";
import { shardTable } from "./shards.js";
import { topology } from "./topology.js";

function guaranteeCell(cluster, { name, level }) {
  const verdict = latestVerdicts(cluster).get(name);
  if (!verdict) return [level, cluster.nodes.some(({ sight }) => sight) && styledText("faint", " (not probed)")];
  const [now, checked] = [cluster.at_ms / 1000, verdict.at_s];
  if (!verdict.holds) return [styledText("bad", `${verdict.level}: violated`), element("div", { class: "note" }, `see ${verdict.history}`)];
  return [
    styledText(now - checked < 60 ? "good" : "warn", `${verdict.level}: verified for ${formatDuration(verifiedSeconds(verdict))}`),
    element("div", { class: "note" }, `${formatCount(verdict.operations)} operations, checked ${formatDuration(Math.max(0, now - checked))} ago`),
    verdict.unavailable_ms > 0 && element("div", { class: "note" }, styledText("warn", `unavailable for ${formatMilliseconds(verdict.unavailable_ms)}`)),
  ];
}

/** Shows what the dashboard's node can do with a keyspace, and any change that is in progress. */
function stateCell(cluster, { name, state, stage }) {
  const here = cluster.availability?.[name];
  const change = stage ? `${state}: ${stage}` : state;
  if (!here) return change;
  return [
    styledText(here.reads && here.writes ? "good" : here.reads || here.writes ? "warn" : "bad", availabilityText(here)),
    here.reason && element("div", { class: "note" }, here.reason),
    change !== "active" && element("div", { class: "warn" }, change),
  ];
}

const rateOf = ({ shards }, clusterRates) => shards.reduce((all, { number }) => all + clusterRates.groupRate(number), 0);
const shardsOf = (keyspace, shards) => shards.filter((shard) => shard.keyspace === keyspace);
const hasHeatMap = ({ partition, shards }) => partition === "hash" && shards.length > 1;

function keyspaceTable(state) {
  const { cluster, shards, clusterRates } = state;
  const columns = [
    ["Keyspace", keyspaceLink],
    ["Mode", ({ replication }) => replication],
    ["Guarantee", (row) => guaranteeCell(cluster, row)],
    [`State at node ${cluster.node}`, (row) => stateCell(cluster, row)],
    ["Shards", (row) => formatCount(row.shards.length), true],
    ["ops/s", (row) => clusterRates.format(rateOf(row, clusterRates)), true],
    ["Keys", (row) => formatKeys(shardsOf(row, shards)), true],
    ["Size", (row) => formatBytes(sumOf(shardsOf(row, shards), "bytes")), true],
  ];
  if (Object.values(cluster.permitted).some(({ length }) => length)) columns.push(["", (row) => actionButtons(state, row)]);
  return [
    element("h2", {}, "Keyspaces"),
    table(columns, cluster.keyspaces),
    cluster.keyspaces.filter(hasHeatMap).map((item) => [element("h2", {}, `Load by shard: ${keyspaceLabel(item)} (ops/s)`), heatMap(item, clusterRates)]),
    shardTable(shards, clusterRates),
  ];
}

function keyspacePage(state, keyspace) {
  const { cluster, shards, clusterRates } = state;
  const own = shardsOf(keyspace, shards);
  return [
    element("div", { class: "split" }, element("h2", { class: "title" }, `Keyspace ${keyspaceLabel(keyspace)}`), actionButtons(state, keyspace)),
    tiles([
      ["Throughput", clusterRates.format(rateOf(keyspace, clusterRates), " ops/s")],
      ["Keys", formatKeys(own)],
      ["Data size", formatBytes(sumOf(own, "bytes")), "without replicas"],
      ["Under-replicated", underReplicatedText(own), "shards"],
    ]),
    facts([
      ["Replication mode", keyspace.replication],
      [`State at node ${cluster.node}`, stateCell(cluster, keyspace)],
      ["Guarantee", guaranteeCell(cluster, keyspace)],
    ]),
    element("h2", {}, "Topology"),
    topology(cluster, own),
  ];
}

/** Returns the keyspace that the URL names, if it exists. */
function selectedKeyspace({ cluster, argument }) {
  try {
    return cluster.keyspaces.find(({ name }) => name === decodeURIComponent(argument));
  } catch {
    return undefined; // The URL is not percent-encoded correctly.
  }
}

export function render(state) {
  if (!state.argument) return keyspaceTable(state);
  const keyspace = selectedKeyspace(state);
  return keyspace ? keyspacePage(state, keyspace) : element("p", {}, `There is no keyspace ${state.argument}.`);
}

export function historyScope(state) {
  const keyspace = selectedKeyspace(state);
  return keyspace ? { keyspace: keyspace.name } : null;
}

export function renderBelowHistory(state) {
  const keyspace = selectedKeyspace(state);
  if (!keyspace) return null;
  return [
    hasHeatMap(keyspace) && [element("h2", {}, "Load by shard (ops/s)"), heatMap(keyspace, state.clusterRates)],
    shardTable(shardsOf(keyspace, state.shards), state.clusterRates),
  ];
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
      const style = { "flex-grow": `${end - start}`, "--heat": `${Math.round((35 * rates[at]) / maxRate)}%` };
      return element("span", { style, title: `slots ${start} to ${end - 1}: ${clusterRates.format(rates[at], " ops/s")}` }, clusterRates.format(rates[at]));
    }),
  );
}
