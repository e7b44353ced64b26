// The Commands view: traffic by command, hot keys, errors and slow commands.

import { percentile } from "./figures.js";
import { commandName, element, formatBytes, formatCount, formatMilliseconds, table } from "./page.js";

export function render({ cluster, clusterRates }) {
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
