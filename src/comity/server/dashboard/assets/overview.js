// The Overview view.

import { percentile } from "./figures.js";
import { element, formatBytes, formatCount, formatDuration, formatMilliseconds, shardName, styledText, table } from "./page.js";
import { isUnreachable } from "./problems.js";

const LEADER_ROLES = new Set(["leader", "primary", "head"]);

export function render({ cluster, clusterRates }) {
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
