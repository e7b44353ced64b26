// Renders a trace: a timeline of its spans, and a diagram of the calls between nodes.

import { clock, commandName, element, milliseconds, shownFields, table } from "./page.js";

const MOST = 60;
const DISK = "WAL write";

/** Returns the spans in tree order, each with its depth. */
function tree(steps) {
  const known = new Set(steps.map(({ span }) => span));
  const parts = Map.groupBy(steps, ({ parent }) => (known.has(parent) ? parent : ""));
  const below = (parent, depth) =>
    (parts.get(parent) ?? []).flatMap((step) => [{ ...step, depth }, ...below(step.span, depth + 1)]);
  return below("", 0);
}

/** Returns the time range that the spans cover. */
function extent(steps) {
  const from = Math.min(...steps.map((step) => step.began_us));
  const until = Math.max(...steps.map((step) => step.began_us + step.took_us));
  return { from, length: Math.max(1, until - from) };
}

function waterfall(steps) {
  const { from, length } = extent(steps);
  const bar = ({ name, began_us: began, took_us: took, failed }) =>
    element("span", { class: "time" }, element("span", {
      class: failed ? "bar failed" : name === DISK ? "bar disk" : "bar",
      style: { "--from": `${(100 * (began - from)) / length}%`, "--length": `${(100 * took) / length}%` },
    }));
  const about = ({ fields, failed }) =>
    [failed, ...shownFields(fields).map(([name, value]) => `${name} ${value}`)].filter(Boolean).join(", ");
  return table(
    [
      ["Span", (step) => element("span", { class: "step", style: { "--depth": `${step.depth}` } }, commandName(step.name))],
      ["Node", ({ node }) => `${node}`, true],
      ["Start", ({ began_us: began }) => milliseconds((began - from) / 1000), true],
      ["Duration", ({ took_us: took }) => milliseconds(took / 1000), true],
      ["Timeline", bar],
      ["Details", (step) => element("span", { class: "faint" }, about(step))],
    ],
    tree(steps),
  );
}

/** Draws a space-time diagram: one line per node, and an arrow for each call between nodes. */
function diagram(steps) {
  const nodes = [...new Set(steps.map(({ node }) => node))].sort((one, other) => one - other);
  const { from, length } = extent(steps);
  const [margin, width, apart] = [80, 900, 60];
  const x = (us) => margin + (width * (us - from)) / length;
  const y = (node) => 30 + apart * nodes.indexOf(node);
  const of = new Map(steps.map((step) => [step.span, step]));
  const lines = nodes.map((node) => [
    element("line", { class: "life", x1: margin, x2: margin + width, y1: y(node), y2: y(node) }),
    element("text", { x: 8, y: y(node) + 5 }, `node ${node}`),
  ]);
  const bars = steps.map((step) =>
    element("line", {
      class: step.name === DISK ? "work disk" : "work",
      x1: x(step.began_us),
      x2: Math.max(x(step.began_us) + 2, x(step.began_us + step.took_us)),
      y1: y(step.node) + (step.name === DISK ? 8 : 0),
      y2: y(step.node) + (step.name === DISK ? 8 : 0),
    }),
  );
  const arrows = steps.flatMap((step) => {
    const cause = of.get(step.parent);
    if (!cause || cause.node === step.node) return [];
    // An apply span is caused by the end of its parent; any other span by the start.
    const left = cause.began_us + (step.name === "apply" ? cause.took_us : 0);
    return element("line", { class: "message", x1: x(Math.min(left, step.began_us)), x2: x(step.began_us), y1: y(cause.node), y2: y(step.node), "marker-end": "url(#arrow)" });
  });
  const arrow = element("marker", { id: "arrow", viewBox: "0 0 8 8", refX: 8, refY: 4, markerWidth: 7, markerHeight: 7, orient: "auto" }, element("path", { d: "M0 0 8 4 0 8z" }));
  const label = "Timeline of the request's spans on each node";
  return element(
    "svg",
    { class: "diagram", viewBox: `0 0 ${margin + width + 10} ${apart * nodes.length + 10}`, role: "img", "aria-label": label },
    element("defs", {}, arrow),
    lines,
    bars,
    arrows,
  );
}

export function traces({ cluster, trace }) {
  const requests = cluster.nodes.flatMap(({ sight }) => sight?.requests ?? []).sort((one, other) => other.began_us - one.began_us);
  const link = ({ trace: id, name }) => element("a", { href: `#traces/${id}` }, element("code", {}, commandName(name)));
  const chosen = trace && [
    element("h2", {}, "Trace ", element("code", {}, trace.name)),
    trace.steps.length
      ? [diagram(trace.steps), waterfall(trace.steps)]
      : element("p", { class: "faint" }, "Trace not found. Each node keeps only its last 4,096 spans."),
  ];
  return [
    chosen,
    element("h2", {}, "Recent traces"),
    table(
      [
        ["Command", link],
        ["Time", ({ began_us: began }) => clock(began / 1000)],
        ["Duration", ({ took_us: took }) => milliseconds(took / 1000), true],
        ["Node", ({ node }) => `${node}`, true],
        ["Error", ({ failed }) => element("span", { class: "bad" }, failed)],
        ["Client", ({ fields }) => fields.client],
      ],
      requests.slice(0, MOST),
    ),
  ];
}
