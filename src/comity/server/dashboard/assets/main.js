// Polls a node for the cluster's status and renders it.

import { Charts } from "./charts.js";
import { Figures, percentile } from "./figures.js";
import { element, show } from "./page.js";
import * as views from "./views.js";

const PAUSE_MS = 1000;
const KEPT_EVENTS = 3000;
const MARKED = new Set(["peer lost", "quorum lost", "promise broken"]);

const known = { trace: null, cluster: null, figures: new Figures(), events: [], error: "", filter: { text: "", level: false } };
const $ = (id) => document.getElementById(id);
const charts = new Charts($("charts"));
let heard = 0;

// -- rendering

function render() {
  const [wanted, trace] = location.hash.slice(1).split("/");
  const name = views[wanted] ? wanted : "overview";
  if (known.trace?.name !== trace) known.trace = null;
  for (const link of document.querySelectorAll("nav a")) {
    if (link.hash === `#${name}`) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
  $("charts").hidden = name !== "overview";
  if (!known.cluster) return;
  const found = views.troubles(known);
  const worst = found.some(({ kind }) => kind === "bad") ? "bad" : found.length ? "warn" : "";
  const size = known.cluster.nodes.length;
  $("state").className = worst;
  show($("state"), found.length ? found[0].text : `${size} of ${size} ${size > 1 ? "nodes" : "node"} healthy`);
  const item = ({ kind, text, remedy }) =>
    element("li", {}, element("span", { class: kind }, text), remedy && element("div", { class: "faint" }, remedy));
  const list = found.length > 0 && element("ul", { class: "troubles" }, found.map(item));
  const body = element("div", {}, name === "events" && tools(), list, views[name]({ ...known, act }));
  show($("view"), body);
  const { node, user, anybody } = known.cluster;
  const open = "Read-only: authentication is disabled.";
  const who = user ? `Logged in as ${user}.` : anybody ? open : "";
  show($("foot"), `Served by node ${node}. ${who}`);
}

function tools() {
  const change = (name, value) => {
    known.filter[name] = value;
    render();
  };
  const text = element("input", { type: "search", placeholder: "Search", "aria-label": "Search events" });
  text.oninput = () => change("text", text.value);
  const level = element("button", { type: "button", "aria-pressed": String(known.filter.level) }, "Warnings and errors only");
  level.onclick = () => change("level", !known.filter.level);
  return element("div", { class: "tools" }, text, level);
}

/** Fetches the spans of the selected trace. */
async function fetchTrace() {
  const [view, name] = location.hash.slice(1).split("/");
  if (view !== "traces" || !name) return;
  const answer = await fetch(`${location.origin}/trace?id=${encodeURIComponent(name)}`);
  if (answer.ok) known.trace = { name, steps: await answer.json() };
}

// -- user actions

async function ask(text, label, words, check = () => "") {
  const dialog = $("question");
  const field = label && element("input", { name: "said", required: true, autocomplete: "off" });
  const said = element("p", { class: "bad", role: "alert" });
  const form = element(
    "form",
    { method: "dialog" },
    element("p", {}, text),
    field && element("label", {}, `${label} `, field),
    said,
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
    const objection = check(field?.value);
    if (objection) {
      said.textContent = objection;
      return;
    }
    const answer = await fetch(`${location.origin}/keyspaces`, {
      method: "POST",
      headers: { "Content-Type": "application/json" },
      body: JSON.stringify({ words: words(field?.value) }),
    });
    if (answer.ok) dialog.close();
    else said.textContent = (await answer.json()).error;
  };
  dialog.replaceChildren(form);
  dialog.showModal();
}

const act = {
  divide: (name, shards) =>
    ask(`Keyspace ${name} has ${shards} shard${shards > 1 ? "s" : ""}. It stays online during resharding.`, "New number of shards:", (said) => ["ALTER", name, "SHARDS", said]),
  lead: (name) =>
    ask(`Transfer leadership of keyspace ${name} to a node that holds a replica.`, "Node ID:", (said) => ["LEAD", name, said]),
  drop: (name) =>
    ask(`Keyspace ${name} and all its keys will be deleted.`, "Type the keyspace name to confirm:", () => ["DROP", name, "DELETE"], (said) =>
      said === name ? "" : `The name does not match. Type ${name} to confirm.`,
    ),
};

// -- polling

function take(cluster) {
  known.cluster = cluster;
  known.figures.take(cluster);
  if (cluster.heard < heard) known.events = []; // The node restarted and resends all events.
  heard = cluster.heard;
  if (cluster.events.length) {
    // Timestamps are strings of equal length, so they sort as text.
    known.events = [...known.events, ...cluster.events]
      .sort((one, other) => (one.at < other.at ? -1 : 1))
      .slice(-KEPT_EVENTS);
  }
  const { rate, buckets, sync } = known.figures.all();
  const edges = cluster.edges_ns;
  const marks = new Set(known.events.filter((event) => MARKED.has(event.name)).map((event) => event.at / 1e9));
  if (known.figures.nodes.size)
    charts.add(
      cluster.at_ms / 1000,
      { rate, median: percentile(buckets, edges, 0.5), p99: percentile(buckets, edges, 0.99), sync: percentile(sync, edges, 0.99) },
      marks,
    );
}

async function follow() {
  const began = performance.now();
  try {
    const answer = await fetch(`${location.origin}/cluster?since=${heard}`, { signal: AbortSignal.timeout(10_000) });
    if (!answer.ok) throw new Error((await answer.json()).error);
    take(await answer.json());
    await fetchTrace();
    known.error = "";
  } catch (error) {
    known.error = `Cannot reach this node: ${error.message}`;
    $("state").className = "bad";
    show($("state"), known.error);
  }
  render();
  const took = performance.now() - began;
  // Poll a large cluster less often, but repeat the first poll soon because it lacks some nodes.
  setTimeout(follow, known.figures.nodes.size ? Math.max(PAUSE_MS - took, 10 * took) : 300);
}

// -- theme

function choose(theme) {
  document.documentElement.dataset.theme = theme;
  charts.redraw();
}

const dark = matchMedia("(prefers-color-scheme: dark)");
choose(localStorage.theme ?? (dark.matches ? "dark" : "light"));
dark.onchange = () => localStorage.theme ?? choose(dark.matches ? "dark" : "light");
$("theme").onclick = () => {
  localStorage.theme = document.documentElement.dataset.theme === "dark" ? "light" : "dark";
  choose(localStorage.theme);
};

window.onhashchange = () => {
  render();
  fetchTrace().then(render, () => {}); // The next poll reports an unreachable node.
};
render();
follow();
