// Renders a trace: a timeline of its spans, and a diagram of the calls between nodes.

import { Filters } from "./filters.js";
import { formatTime, commandName, element, formatMilliseconds, shownFields, table } from "./page.js";
import { request } from "./requests.js";

const MAX_RECENT_TRACES = 60;
const WAL_WRITE = "WAL write";
const filters = new Filters("Filter by command, error or client", { failed: "Errors only" });

/** Returns a request's command with its subcommand. */
const commandOf = ({ name, fields }) => commandName(fields.command ?? name);
const errorOf = ({ failed, fields }) => fields.error ?? failed;

/** Returns the spans in tree order, each with its depth. */
function inTreeOrder(spans) {
  const spanIds = new Set(spans.map((span) => span.span));
  const childrenByParent = Map.groupBy(spans, ({ parent }) => (spanIds.has(parent) ? parent : ""));
  const descendants = (parent, depth) =>
    (childrenByParent.get(parent) ?? []).flatMap((span) => [{ ...span, depth }, ...descendants(span.span, depth + 1)]);
  return descendants("", 0);
}

/** Returns the time range that the spans cover. */
function timeRange(spans) {
  const from = Math.min(...spans.map((span) => span.began_us));
  const until = Math.max(...spans.map((span) => span.began_us + span.took_us));
  return { from, length: Math.max(1, until - from) };
}

function waterfall(spans) {
  const { from, length } = timeRange(spans);
  const bar = ({ name, began_us: startUs, took_us: durationUs, failed }) =>
    element("span", { class: "time" }, element("span", {
      class: failed ? "bar failed" : name === WAL_WRITE ? "bar disk" : "bar",
      style: { "--from": `${(100 * (startUs - from)) / length}%`, "--length": `${(100 * durationUs) / length}%` },
    }));
  const details = (span) =>
    [errorOf(span), ...shownFields(span.fields).filter(([name]) => name !== "error" && name !== "command").map(([name, value]) => `${name} ${value}`)].filter(Boolean).join(", ");
  return table(
    [
      ["Span", (span) => element("span", { class: "step", style: { "--depth": `${span.depth}` } }, commandOf(span))],
      ["Node", ({ node }) => `${node}`, true],
      ["Start", ({ began_us: startUs }) => formatMilliseconds((startUs - from) / 1000), true],
      ["Duration", ({ took_us: durationUs }) => formatMilliseconds(durationUs / 1000), true],
      ["Timeline", bar],
      ["Details", (span) => element("span", { class: "faint" }, details(span)), "prose"],
    ],
    inTreeOrder(spans),
  );
}

/** Draws a space-time diagram: one line per node, and an arrow for each call between nodes. */
function diagram(spans) {
  const nodes = [...new Set(spans.map(({ node }) => node))].sort((a, b) => a - b);
  const { from, length } = timeRange(spans);
  const [margin, width, laneHeight] = [80, 900, 60];
  const x = (us) => margin + (width * (us - from)) / length;
  const y = (node) => 30 + laneHeight * nodes.indexOf(node);
  const byId = new Map(spans.map((span) => [span.span, span]));
  const lines = nodes.map((node) => [
    element("line", { class: "life", x1: margin, x2: margin + width, y1: y(node), y2: y(node) }),
    element("text", { x: 8, y: y(node) + 5 }, `node ${node}`),
  ]);
  const bars = spans.map((span) =>
    element("line", {
      class: span.name === WAL_WRITE ? "work disk" : "work",
      x1: x(span.began_us),
      x2: Math.max(x(span.began_us) + 2, x(span.began_us + span.took_us)),
      y1: y(span.node) + (span.name === WAL_WRITE ? 8 : 0),
      y2: y(span.node) + (span.name === WAL_WRITE ? 8 : 0),
    }),
  );
  const arrows = spans.flatMap((span) => {
    const parentSpan = byId.get(span.parent);
    if (!parentSpan || parentSpan.node === span.node) return [];
    // An apply span is caused by the end of its parent; any other span by the start.
    const sentUs = parentSpan.began_us + (span.name === "apply" ? parentSpan.took_us : 0);
    return element("line", { class: "message", x1: x(Math.min(sentUs, span.began_us)), x2: x(span.began_us), y1: y(parentSpan.node), y2: y(span.node), "marker-end": "url(#arrow)" });
  });
  const arrow = element("marker", { id: "arrow", viewBox: "0 0 8 8", refX: 8, refY: 4, markerWidth: 7, markerHeight: 7, orient: "auto" }, element("path", { d: "M0 0 8 4 0 8z" }));
  const label = "Timeline of the request's spans on each node";
  return element(
    "svg",
    { class: "diagram", viewBox: `0 0 ${margin + width + 10} ${laneHeight * nodes.length + 10}`, role: "img", "aria-label": label },
    element("defs", {}, arrow),
    lines,
    bars,
    arrows,
  );
}

let loadedTrace = null;

/** Fetches the spans of the selected trace. A request that the node rejected is not repeated while it stays selected. */
export async function load({ argument: name }) {
  if (loadedTrace?.name !== name) loadedTrace = null;
  if (!name || loadedTrace?.isRejected) return;
  const response = await request(`/trace?id=${encodeURIComponent(name)}`, 10_000);
  if (response.ok) loadedTrace = { name, spans: await response.json() };
  else {
    const { error = `HTTP status ${response.status}` } = await response.json().catch(() => ({}));
    loadedTrace = { name, error, isRejected: response.status < 500 };
  }
}

function traceBody({ spans, error }) {
  if (!spans) return element("p", { class: "bad", role: "alert" }, `Cannot load the trace: ${error}`);
  if (!spans.length) return element("p", { class: "faint" }, "Trace not found. Each node keeps only its last 4,096 spans.");
  return [diagram(spans), waterfall(spans)];
}

export function render({ redraw, cluster, argument }) {
  const trace = loadedTrace?.name === argument ? loadedTrace : null;
  const requests = cluster.nodes.flatMap(({ sight }) => sight?.requests ?? []).sort((a, b) => b.began_us - a.began_us);
  const matching = requests.filter(
    (span) => filters.matches(span.node, commandOf(span), errorOf(span), span.fields.client) && (span.failed || !filters.isOn("failed")),
  );
  const link = (span) => element("a", { href: `#traces/${span.trace}` }, element("code", {}, commandOf(span)));
  const selected = trace && [
    element("h2", {}, "Trace ", element("code", {}, trace.name)),
    traceBody(trace),
  ];
  return [
    element("div", {}, selected),
    element("h2", {}, "Recent traces"),
    filters.render(cluster, redraw),
    table(
      [
        ["Command", link],
        ["Time", ({ began_us: startUs }) => formatTime(startUs / 1000)],
        ["Duration", ({ took_us: durationUs }) => formatMilliseconds(durationUs / 1000), true],
        ["Node", ({ node }) => `${node}`, true],
        ["Error", (span) => element("span", { class: "bad" }, errorOf(span)), "prose"],
        ["Client", ({ fields }) => fields.client],
      ],
      matching.slice(0, MAX_RECENT_TRACES),
    ),
  ];
}
