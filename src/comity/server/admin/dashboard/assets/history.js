// The History section of a view: the choice of a time range, the charts, and the events in that range.

import { Chart } from "./charts.js";
import { groupColumns } from "./event_groups.js";
import { element, formatCount, formatDateTime, patchChildren, styledText, table, zoneName } from "./page.js";
import { request } from "./requests.js";
import { eventsIn, metricsFor, parseSamples, slotTimes, valueOf } from "./samples.js";

const RANGES = [[600, "10 min"], [3600, "1 hour"], [21600, "6 hours"], [86400, "24 hours"]];
const DEFAULT_RANGE = { last: 3600 };
const MIN_RANGE_S = 60;
const AROUND_EVENT_S = 300;
const SHOWN_EVENTS = 8;

export class HistorySection {
  /** `{last}` for the most recent seconds, or `{from, to}` in Unix seconds. It survives a reload. */
  #range = JSON.parse(sessionStorage.range ?? "null") ?? DEFAULT_RANGE;
  #scope = null;
  #charts = [];
  #history = null;
  #samples = new Map();
  #nextFetchMs = 0;
  #nowS = 0;
  #error = "";
  #showsAllEvents = false;

  constructor(parent) {
    this.parent = parent;
    this.controls = element("div", { class: "split" });
    this.grid = element("div", { id: "charts" });
    this.events = element("div", { id: "chart-events" });
    parent.append(this.controls, this.grid, this.events);
  }

  /** Shows the charts of a scope (see `metricsFor`), or hides the section if it is null. */
  setScope(scope) {
    this.parent.hidden = !scope;
    if (JSON.stringify(scope) === JSON.stringify(this.#scope)) return;
    this.#scope = scope;
    for (const chart of this.#charts) chart.destroy();
    this.#charts = scope ? metricsFor(scope).map((metric) => new Chart(metric, (from, to) => this.#zoom(from, to))) : [];
    this.grid.replaceChildren(...this.#charts.map((chart) => chart.figure));
    this.draw();
  }

  /** Fetches new samples if some are due. `nowS` is the time on the serving node, since the browser's may differ. */
  async refresh(nowS = this.#nowS) {
    this.#nowS = nowS;
    if (!this.#scope || performance.now() < this.#nextFetchMs) return;
    const range = this.#range;
    this.#nextFetchMs = performance.now() + (range.last > 3600 || range.to < nowS - MIN_RANGE_S ? 30_000 : 5000);
    // A coarse sample may begin before the range, and the sample that has an event is taken after it.
    const from = Math.max(0, Math.floor(range.from ?? nowS - range.last) - 120);
    try {
      const response = await request(`/history?from=${from}${range.to ? `&to=${range.to + 30}` : ""}`, 10_000);
      const history = await response.json();
      if (!response.ok) throw new Error(history.error);
      if (range !== this.#range) return;
      [this.#history, this.#samples, this.#error] = [history, parseSamples(history), ""];
    } catch (error) {
      this.#error = `Cannot load the history: ${error.message}`;
    }
    this.draw();
  }

  #select(range) {
    this.#range = range;
    sessionStorage.range = JSON.stringify(range);
    this.#nextFetchMs = 0;
    this.refresh();
  }

  #zoom(from, to) {
    const padding = Math.max(0, MIN_RANGE_S - (to - from)) / 2;
    this.#select({ from: Math.floor(from - padding), to: Math.ceil(to + padding) });
  }

  /** Returns the times at the ends of the charts. They leave out the time before the first sample. */
  #bounds() {
    const { last, from, to } = this.#range;
    if (!last) return [from, to];
    const now = (Math.floor(this.#history.now_s / this.#history.fine_s) + 1) * this.#history.fine_s; // The time of the newest sample.
    const first = Math.min(now, ...[...this.#samples.values()].map((timeline) => timeline.keys().next().value ?? now));
    return [Math.max(now - last, Math.min(first - this.#history.fine_s, now - MIN_RANGE_S)), now];
  }

  draw() {
    if (!this.#scope) return;
    const range = this.#history && this.#bounds();
    this.#drawControls(range);
    if (!range) return;
    const nodes = this.#scope.node ? [this.#scope.node] : [...this.#samples.keys()];
    const times = slotTimes(this.#history, range);
    const everyNode = times.map((time) => [...this.#samples.values()].map((timeline) => timeline.get(time)));
    const events = eventsIn(this.#history, this.#samples, this.#scope, range);
    for (const chart of this.#charts) {
      const seriesOf = (node) => times.map((time, index) => valueOf(chart.metric, this.#samples.get(node)?.get(time), node, everyNode[index]));
      chart.show({ range, times, nodes, values: nodes.map(seriesOf), events });
    }
    this.#drawEvents(events);
  }

  #drawControls(range) {
    const button = ([last, text]) => element("button", { type: "button", "aria-pressed": String(this.#range.last === last), onclick: () => this.#select({ last }) }, text);
    const period = range && `${formatDateTime(1000 * range[0])} to ${formatDateTime(1000 * range[1])} ${zoneName(1000 * range[1])}. Drag over a chart to zoom.`;
    patchChildren(
      this.controls,
      element("div", {}, element("h2", {}, "History"), this.#error ? styledText("bad", this.#error) : styledText("faint", period)),
      element("div", { class: "tools", role: "group", "aria-label": "Time range" }, RANGES.map(button)),
    );
  }

  #drawEvents(events) {
    const time = ({ atMs }) => {
      const onclick = () => {
        this.#zoom(atMs / 1000 - AROUND_EVENT_S, Math.min(atMs / 1000 + AROUND_EVENT_S, this.#nowS + this.#history.fine_s));
        this.parent.scrollIntoView();
      };
      return element("button", { type: "button", class: "link", title: "Zoom to this event", onclick }, formatDateTime(atMs));
    };
    const toggle = () => {
      this.#showsAllEvents = !this.#showsAllEvents;
      this.#drawEvents(events);
    };
    const key = (kind, text) => element("span", {}, element("i", { class: `marker ${kind}` }), text);
    patchChildren(
      this.events,
      element("p", { class: "legend" }, key("problem", "Warning or error"), key("", "Other event"), element("span", {}, "A gap in a line means that no sample was taken, or no commands ran.")),
      element("h2", {}, "Events in this range"),
      table(groupColumns(time), events.slice(this.#showsAllEvents ? 0 : -SHOWN_EVENTS).reverse()),
      events.length > SHOWN_EVENTS &&
        element("div", { class: "tools" }, element("button", { type: "button", onclick: toggle }, this.#showsAllEvents ? "Show fewer" : `Show all ${formatCount(events.length)}`)),
    );
  }
}
