// Polls a node for the cluster's status and renders it.

import { Charts } from "./charts.js";
import { Rates, percentile } from "./figures.js";
import { element, patchChildren } from "./page.js";
import * as views from "./views.js";

const POLL_INTERVAL_MS = 1000;
const MAX_EVENTS = 3000;
const CHART_EVENTS = new Set(["peer lost", "quorum lost", "promise broken"]);

const state = { trace: null, cluster: null, clusterRates: new Rates(), events: [], error: "", filter: { text: "", level: false } };
const $ = (id) => document.getElementById(id);
const charts = new Charts($("charts"));
let eventCursor = 0;

// -- rendering

function render() {
  const [requestedView, trace] = location.hash.slice(1).split("/");
  const name = views[requestedView] ? requestedView : "overview";
  if (state.trace?.name !== trace) state.trace = null;
  for (const link of document.querySelectorAll("nav a")) {
    if (link.hash === `#${name}`) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
  $("charts").hidden = name !== "overview";
  if (!state.cluster) return;
  const problems = views.findProblems(state);
  const worst = problems.some(({ kind }) => kind === "bad") ? "bad" : problems.length ? "warn" : "";
  const size = state.cluster.nodes.length;
  $("state").className = worst;
  patchChildren($("state"), problems.length ? problems[0].text : `${size} of ${size} ${size > 1 ? "nodes" : "node"} healthy`);
  const item = ({ kind, text, remedy }) =>
    element("li", {}, element("span", { class: kind }, text), remedy && element("div", { class: "faint" }, remedy));
  const list = problems.length > 0 && element("ul", { class: "problems" }, problems.map(item));
  const body = element("div", {}, name === "events" && eventFilters(), list, views[name]({ ...state, keyspaceActions }));
  patchChildren($("view"), body);
  const { node, user, anybody: anonymous } = state.cluster;
  const readOnlyNotice = "Read-only: authentication is disabled.";
  const loginStatus = user ? `Logged in as ${user}.` : anonymous ? readOnlyNotice : "";
  patchChildren($("foot"), `Served by node ${node}. ${loginStatus}`);
}

function eventFilters() {
  const change = (name, value) => {
    state.filter[name] = value;
    render();
  };
  const text = element("input", { type: "search", placeholder: "Search", "aria-label": "Search events" });
  text.oninput = () => change("text", text.value);
  const level = element("button", { type: "button", "aria-pressed": String(state.filter.level) }, "Warnings and errors only");
  level.onclick = () => change("level", !state.filter.level);
  return element("div", { class: "tools" }, text, level);
}

/** Fetches the spans of the selected trace. */
async function fetchTrace() {
  const [view, name] = location.hash.slice(1).split("/");
  if (view !== "traces" || !name) return;
  const response = await fetch(`${location.origin}/trace?id=${encodeURIComponent(name)}`);
  if (response.ok) state.trace = { name, spans: await response.json() };
}

// -- user actions

async function confirmAction(text, label, buildArgs, validate = () => "") {
  const dialog = $("confirmation");
  const field = label && element("input", { name: "value", required: true, autocomplete: "off" });
  const errorMessage = element("p", { class: "bad", role: "alert" });
  const form = element(
    "form",
    { method: "dialog" },
    element("p", {}, text),
    field && element("label", {}, `${label} `, field),
    errorMessage,
    element(
      "div",
      { class: "tools" },
      element("button", { value: "yes" }, "Confirm"),
      element("button", { value: "no", formnovalidate: true }, "Cancel"),
    ),
  );
  form.onsubmit = async (event) => {
    if (event.submitter.value !== "yes") return;
    event.preventDefault();
    const validationError = validate(field?.value);
    if (validationError) {
      errorMessage.textContent = validationError;
      return;
    }
    const response = await fetch(`${location.origin}/keyspaces`, {
      method: "POST",
      headers: { "Content-Type": "application/json" },
      body: JSON.stringify({ words: buildArgs(field?.value) }),
    });
    if (response.ok) dialog.close();
    else errorMessage.textContent = (await response.json()).error;
  };
  dialog.replaceChildren(form);
  dialog.showModal();
}

const keyspaceActions = {
  reshard: (name, shards) =>
    confirmAction(`Keyspace ${name} has ${shards} shard${shards > 1 ? "s" : ""}. It stays online during resharding.`, "New number of shards:", (input) => ["ALTER", name, "SHARDS", input]),
  transferLeader: (name) =>
    confirmAction(`Transfer leadership of keyspace ${name} to a node that holds a replica.`, "Node ID:", (input) => ["LEAD", name, input]),
  drop: (name) =>
    confirmAction(`Keyspace ${name} and all its keys will be deleted.`, "Type the keyspace name to confirm:", () => ["DROP", name, "DELETE"], (input) =>
      input === name ? "" : `The name does not match. Type ${name} to confirm.`,
    ),
};

// -- polling

function onClusterStatus(cluster) {
  state.cluster = cluster;
  state.clusterRates.update(cluster);
  if (cluster.heard < eventCursor) state.events = []; // The node restarted and resends all events.
  eventCursor = cluster.heard;
  if (cluster.events.length) {
    // Timestamps are strings of equal length, so they sort as text.
    state.events = [...state.events, ...cluster.events]
      .sort((a, b) => (a.at < b.at ? -1 : 1))
      .slice(-MAX_EVENTS);
  }
  const { rate, buckets, sync } = state.clusterRates.totals();
  const edges = cluster.edges_ns;
  const markers = new Set(state.events.filter((event) => CHART_EVENTS.has(event.name)).map((event) => event.at / 1e9));
  if (state.clusterRates.nodes.size)
    charts.add(
      cluster.at_ms / 1000,
      { rate, median: percentile(buckets, edges, 0.5), p99: percentile(buckets, edges, 0.99), sync: percentile(sync, edges, 0.99) },
      markers,
    );
}

async function poll() {
  const startMs = performance.now();
  try {
    const response = await fetch(`${location.origin}/cluster?since=${eventCursor}`, { signal: AbortSignal.timeout(10_000) });
    if (!response.ok) throw new Error((await response.json()).error);
    onClusterStatus(await response.json());
    await fetchTrace();
    state.error = "";
  } catch (error) {
    state.error = `Cannot reach this node: ${error.message}`;
    $("state").className = "bad";
    patchChildren($("state"), state.error);
  }
  render();
  const elapsedMs = performance.now() - startMs;
  // Poll a large cluster less often, but repeat the first poll soon because it lacks some nodes.
  setTimeout(poll, state.clusterRates.nodes.size ? Math.max(POLL_INTERVAL_MS - elapsedMs, 10 * elapsedMs) : 300);
}

// -- theme

function setTheme(theme) {
  document.documentElement.dataset.theme = theme;
  charts.redraw();
}

const dark = matchMedia("(prefers-color-scheme: dark)");
setTheme(localStorage.theme ?? (dark.matches ? "dark" : "light"));
dark.onchange = () => localStorage.theme ?? setTheme(dark.matches ? "dark" : "light");
$("theme").onclick = () => {
  localStorage.theme = document.documentElement.dataset.theme === "dark" ? "light" : "dark";
  setTheme(localStorage.theme);
};

window.onhashchange = () => {
  render();
  fetchTrace().then(render, () => {}); // The next poll reports an unreachable node.
};
render();
poll();
