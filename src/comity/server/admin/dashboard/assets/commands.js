// The Commands view: traffic by command, hot keys, errors and slow commands.

import { sumOf } from "./cluster.js";
import { percentile } from "./figures.js";
import { Filters } from "./filters.js";
import { commandName, element, formatBytes, formatCount, formatDateTime, formatMilliseconds, formatTime, styledText, table } from "./page.js";

const INTERNAL = commandName("comity.status");
const SENDERS = { handshake: "client library", comity: "comity" };
const MAX_KEYS = 15;
const filters = new Filters("Filter by command, key, error or client", { own: "Show comity's own traffic and handshakes" });

/** Returns a row for each case of a failure, which only an administrator gets, and one for the rest of its count. */
function casesOf({ cases = [], ...failure }) {
  const rest = failure.count - sumOf(cases, "count");
  const rows = cases.map(({ cause, ...each }) => ({ ...failure, ...each, error: cause }));
  // The rest is older than every case, and its time and client are not kept.
  const earlier = cases.length > 0 && { at_ms: cases.at(-1).at_ms, isEarlier: true, client: "" };
  return rest > 0 ? [...rows, { ...failure, keys: "", count: rest, ...earlier }] : rows;
}

/** Returns the failures on the chosen nodes, added up and most recent first. */
function failuresOf(nodes) {
  const all = nodes.flatMap(({ node, sight }) => (sight?.failures ?? []).flatMap((item) => casesOf({ node, ...item })));
  const kinds = Map.groupBy(all.sort((a, b) => b.at_ms - a.at_ms), ({ command, keys, error, sender }) => `${command}\n${keys}\n${error}\n${sender}`);
  return [...kinds.values()].map((items) => ({ ...items[0], count: sumOf(items, "count") }));
}

/** Returns [code, count] for each error code of the chosen nodes. */
function errorTotals(nodes, withHandshakes) {
  const totals = new Map();
  for (const { sight } of nodes)
    for (const [code, count] of Object.entries(sight?.errors ?? {}))
      totals.set(code, (totals.get(code) ?? 0) + count - (withHandshakes ? 0 : (sight.handshake_errors?.[code] ?? 0)));
  return [...totals].filter(([, count]) => count > 0);
}

/** Returns the hottest keys of the chosen nodes by their rates on all of these, and then the largest others. */
function hotAndLargeKeys(nodes, clusterRates) {
  // A node of an earlier release reports only the share.
  const withRate = (item) => ({ rate: item.share * (clusterRates.nodes.get(item.node)?.rate ?? 0), ...item });
  const all = nodes.flatMap(({ node, sight }) => (sight?.keys ?? []).map((item) => withRate({ node, share: 0, bytes: 0, ...item })));
  const identity = ({ database, key, bytes, share }, index) => (key === "(hidden)" ? `${database} ${bytes} ${share ? index : ""}` : `${database}\n${key}`);
  const keys = [...Map.groupBy(all.filter(({ key }) => filters.hasText(key)), identity).values()].map((items) => ({
    ...items[0],
    rate: sumOf(items, "rate"),
    bytes: Math.max(...items.map(({ bytes }) => bytes)),
    shares: items.filter(({ share }) => share).map(({ node, share }) => `${Math.round(100 * share)} % on node ${node}`),
  }));
  const hot = keys.filter(({ shares }) => shares.length).sort((a, b) => b.rate - a.rate).slice(0, MAX_KEYS);
  const large = keys.filter((item) => item.bytes && !hot.includes(item)).sort((a, b) => b.bytes - a.bytes);
  return [...hot, ...large.slice(0, MAX_KEYS)];
}

export function render({ cluster, clusterRates, redraw }) {
  const edges = cluster.edges_ns;
  const nodes = cluster.nodes.filter(({ node }) => filters.hasNode(node));
  const own = filters.isOn("own");
  const isShown = (command, ...texts) => (own || command !== INTERNAL) && filters.hasText(command, ...texts);
  const failures = failuresOf(nodes).filter(({ command, keys, error, sender, client }) => (own || !sender) && filters.hasText(command, keys, error, client));
  const slow = nodes.flatMap(({ node, sight }) => (sight?.slow ?? []).map((item) => ({ node, ...item })));
  slow.sort((a, b) => b.at_s - a.at_s);
  return [
    filters.render(cluster, redraw),
    element("h2", {}, "Current traffic"),
    table(
      [
        ["Command", ([name]) => [element("code", {}, name), name === "client" && styledText("faint", " (ONCE, LIST, KILL)")]],
        ["ops/s", ([, { rate }]) => formatCount(rate), true],
        ["Median", ([, { buckets }]) => formatMilliseconds(percentile(buckets, edges, 0.5)), true],
        ["p99", ([, { buckets }]) => formatMilliseconds(percentile(buckets, edges, 0.99)), true],
        ["p99.9", ([, { buckets }]) => formatMilliseconds(percentile(buckets, edges, 0.999)), true],
      ],
      clusterRates.commands((node) => filters.hasNode(node)).filter(([name]) => isShown(name)),
    ),
    element("h2", {}, "Failed commands"),
    table(
      [
        ["Command", ({ command }) => element("code", { class: "command" }, command)],
        ...(failures.some(({ keys }) => keys) ? [["Keys", ({ keys }) => element("code", { class: "data" }, keys), "prose"]] : []),
        ["Error", ({ error, sender }) => styledText(sender ? "faint" : "bad", error), "prose"],
        ["Count", ({ count }) => formatCount(count), true],
        ["Latest", ({ at_ms: atMs, isEarlier }) => (isEarlier ? "earlier" : formatTime(atMs)), true],
        ["Node", ({ node }) => `${node}`, true],
        ["Client", ({ client, sender }) => [client, sender && styledText("faint", ` (${SENDERS[sender] ?? sender})`)]],
      ],
      failures,
    ),
    element("h2", {}, "Hot and large keys"),
    table(
      [
        ["Key", ({ key }) => element("code", {}, key), "prose"],
        ["Database", ({ database }) => `${database ?? "–"}`, true],
        ["ops/s", ({ rate }) => (rate ? formatCount(rate) : "–"), true],
        ["% of traffic", ({ shares }) => (shares.length ? shares.map((text) => element("div", {}, text)) : "–"), true],
        ["Size", ({ bytes: size }) => formatBytes(size), true],
      ],
      hotAndLargeKeys(nodes, clusterRates),
    ),
    element("h2", {}, "Errors since node start"),
    table(
      [
        ["Error", ([name]) => element("code", {}, name)],
        ["Count", ([, occurrences]) => formatCount(occurrences), true],
      ],
      errorTotals(nodes, own).filter(([code]) => filters.hasText(code)),
    ),
    element("h2", {}, "Slow commands"),
    table(
      [
        ["Time", ({ at_s: at }) => formatDateTime(1000 * at)],
        ["Duration", ({ took_us: durationUs }) => formatMilliseconds(durationUs / 1000), true],
        ["Node", ({ node }) => `${node}`, true],
        ["Command", ({ words: command }) => element("code", {}, commandName(command)), "prose"],
        ["Client", ({ client }) => client],
      ],
      slow.filter(({ words, client, sender }) => (own || !sender) && isShown(commandName(words), client)).slice(0, 40),
    ),
  ];
}
