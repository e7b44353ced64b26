// Polls a node for the cluster's status and renders it.

import { updateNotices } from "./actions.js";
import { describeShards, markServingNodeDown, markUnreachable } from "./cluster.js";
import { Rates } from "./figures.js";
import { HistorySection } from "./history.js";
import { element, patchChildren, zoneName } from "./page.js";
import { headline, problemList } from "./problems.js";
import { logOut, request } from "./requests.js";

/** The route table: [name in the URL, title of the tab, module]. The URL of a view is `#name` or `#name/argument`.
 *
 * A module exports `render(state)`, which returns its elements. It may also export `async load(state)`, which fetches
 * further data, and runs after each poll and each change of the URL. Both get `state.argument`, and `state.redraw()`
 * renders the page again. A view with charts exports `historyScope(state)` and `renderBelowHistory(state)`. */
const ROUTES = [
  ["overview", "Overview", import("./overview.js")],
  ["nodes", "Nodes", import("./nodes.js")],
  ["keyspaces", "Keyspaces", import("./keyspaces.js")],
  ["keys", "Keys", import("./keys.js")],
  ["commands", "Commands", import("./commands.js")],
  ["traces", "Traces", import("./traces.js")],
  ["events", "Events", import("./events.js")],
];
const views = new Map(await Promise.all(ROUTES.map(async ([name, , module]) => [name, await module])));

const POLL_INTERVAL_MS = 1000;
const MAX_POLL_INTERVAL_MS = 10_000;
const POLL_TIMEOUT_MS = 10_000;
/** How much longer than usual an answer may take before the page stops showing the previous one as current. */
const PATIENCE_MS = 3000;
const MAX_EVENTS = 3000;
/** After a longer pause between polls, as in a hidden tab, the serving node needs a few polls to hear from its peers again. */
const MAX_PAUSE_MS = 20_000;
const SETTLING_POLLS = 4;

const state = { cluster: null, shards: [], clusterRates: new Rates(), events: [], error: "" };
const $ = (id) => document.getElementById(id);
const historySection = new HistorySection($("history"));
let eventCursor = 0;
let unsettledPolls = SETTLING_POLLS;
/** How long the last two polls took. One slow poll says nothing about the size of the cluster. */
let pollTimesMs = [0, 0];
let isLoggedOut = false;

// -- rendering

/** Returns the name of the view in the URL, and the argument that follows it, still percent-encoded. */
function currentRoute() {
  const [name, ...rest] = location.hash.slice(1).split("/");
  return views.has(name) ? { name, argument: rest.join("/") } : { name: "overview", argument: "" };
}

const viewState = () => ({ ...state, argument: currentRoute().argument, redraw: render });

const loadView = async () => state.cluster && views.get(currentRoute().name).load?.(viewState());

function showState(kind, text) {
  $("state").className = kind;
  patchChildren($("state"), text);
}

function render() {
  const { name } = currentRoute();
  for (const link of document.querySelectorAll("nav a")) {
    if (link.hash === `#${name}`) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
  patchChildren($("zone"), zoneName());
  patchChildren($("notices"), isLoggedOut ? [] : updateNotices(viewState()));
  if (!state.cluster) return;
  document.body.classList.toggle("stale", Boolean(state.error));
  showState(...headline(state));
  const view = views.get(name);
  const body = element("div", {}, view.render(viewState()));
  // Elements are reused only within one view, and the problems come and go without moving the view's inputs.
  if ($("view").dataset.name !== name) $("view").replaceChildren();
  $("view").dataset.name = name;
  patchChildren($("problems"), problemList(state));
  patchChildren($("view"), body);
  historySection.setScope(view.historyScope?.(viewState()) ?? null);
  historySection.refresh(state.cluster.at_ms / 1000);
  patchChildren($("below"), view.renderBelowHistory?.(viewState()));
  const { node, user, anybody: anonymous } = state.cluster;
  $("logout").hidden = !user;
  const readOnlyNotice = "Read-only: authentication is disabled.";
  const loginStatus = user ? `Logged in as ${user}.` : anonymous ? readOnlyNotice : "";
  patchChildren($("foot"), `Served by node ${node}. Times are in ${zoneName()}. ${loginStatus}`);
}

// -- logging out

/** Removes all data from the page, and ends the polls, each of which would count as a wrong password. */
function askForLogin(reason) {
  isLoggedOut = true;
  Object.assign(state, { cluster: null, shards: [], events: [] });
  historySection.setScope(null);
  $("confirmation").close();
  for (const id of ["notices", "problems", "view", "below", "foot"]) $(id).replaceChildren();
  $("logout").hidden = true;
  document.body.classList.remove("stale");
  showState("warn", "Not logged in");
  $("view").append(element("p", {}, `${reason} `, element("a", { href: `${location.origin}/` }, "Log in")));
}

$("logout").onclick = async () => {
  askForLogin("Logging out…");
  const isDone = await logOut();
  askForLogin(isDone ? "You have logged out." : "The node did not answer, so the browser may still have your password. Close the browser to log out.");
  $("logout").hidden = isDone;
};

// -- polling

function onClusterStatus(cluster) {
  const pauseMs = cluster.at_ms - (state.cluster ?? cluster).at_ms;
  if (pauseMs > MAX_PAUSE_MS) unsettledPolls = SETTLING_POLLS;
  markUnreachable(cluster, !unsettledPolls, pauseMs > MAX_PAUSE_MS ? 0 : Math.max(0, pauseMs));
  state.cluster = cluster;
  state.shards = describeShards(cluster);
  state.clusterRates.update(cluster);
  if (cluster.heard < eventCursor) state.events = []; // The node restarted and resends all events.
  eventCursor = cluster.heard;
  if (cluster.events.length) {
    // Timestamps are strings of equal length, so they sort as text.
    state.events = [...state.events, ...cluster.events]
      .sort((a, b) => (a.at < b.at ? -1 : 1))
      .slice(-MAX_EVENTS);
  }
}

function showError(text) {
  if (isLoggedOut) return;
  state.error = text;
  showState("bad", text);
  render();
}

function onNoAnswer(reason) {
  if (state.cluster) {
    markServingNodeDown(state.cluster);
    state.shards = describeShards(state.cluster);
    state.clusterRates = new Rates();
  }
  showError(`Cannot reach this node: ${reason}`);
}

/** Returns the status code and the body of the node's answer, or nothing if none comes. */
async function fetchStatus() {
  const overdue = setTimeout(onNoAnswer, PATIENCE_MS + 2 * Math.min(...pollTimesMs), "it does not answer");
  try {
    const response = await request(`/cluster?since=${eventCursor}`, POLL_TIMEOUT_MS);
    return { status: response.status, body: await response.json() };
  } catch (error) {
    onNoAnswer(error.name === "TimeoutError" ? "it does not answer" : error.message);
    return {};
  } finally {
    clearTimeout(overdue);
  }
}

async function poll() {
  if (isLoggedOut) return;
  const startMs = performance.now();
  const { status, body } = await fetchStatus();
  if (isLoggedOut) return;
  if (status === 401) return askForLogin("The node asks for a login. A password may have changed, or a token may have ended.");
  try {
    if (status === 200) {
      onClusterStatus(body);
      await loadView();
      state.error = "";
      render();
    } else if (status) showError(`The node refuses the request: ${body.error}`);
  } catch (error) {
    state.error = `Cannot show the status: ${error.message}`;
    showState("bad", state.error);
    reportError(error);
  }
  const elapsedMs = performance.now() - startMs;
  if (status) pollTimesMs = [pollTimesMs[1], elapsedMs];
  // Poll a large cluster less often, but repeat the first polls soon because they lack some nodes.
  const delayMs = unsettledPolls && !state.error ? 400 : Math.max(POLL_INTERVAL_MS - elapsedMs, 10 * Math.min(...pollTimesMs));
  unsettledPolls = Math.max(0, unsettledPolls - 1);
  setTimeout(poll, Math.min(delayMs, MAX_POLL_INTERVAL_MS));
}

// -- theme and time zone

function setTheme(theme) {
  document.documentElement.dataset.theme = theme;
  historySection.draw();
}

const dark = matchMedia("(prefers-color-scheme: dark)");
setTheme(localStorage.theme ?? (dark.matches ? "dark" : "light"));
dark.onchange = () => localStorage.theme ?? setTheme(dark.matches ? "dark" : "light");
$("theme").onclick = () => {
  localStorage.theme = document.documentElement.dataset.theme === "dark" ? "light" : "dark";
  setTheme(localStorage.theme);
};

$("zone").onclick = () => {
  localStorage.zone = localStorage.zone === "UTC" ? "local" : "UTC";
  historySection.draw();
  render();
};

window.onhashchange = () => {
  scrollTo(0, 0);
  render();
  loadView().then(render, () => {}); // The next poll reports an unreachable node.
};

// A password in the page's URL would log the user in again at a reload after a logout. The browser has stored it by now.
if (new URL(document.URL).username) location.replace(location.origin + location.pathname + location.search + location.hash);
else {
  document.querySelector("nav").append(...ROUTES.map(([name, title]) => element("a", { href: `#${name}` }, title)));
  render();
  poll();
}
