// Time-series charts of the last few minutes, with markers for events.

import { formatCount, element, formatMilliseconds } from "./page.js";

const MAX_POINTS = 600;
const HEIGHT = 130;

const colour = (name) => getComputedStyle(document.documentElement).getPropertyValue(name).trim();

const COLOURS = ["--first", "--second"];
const legend = (name, index) => element("span", { style: { color: `var(${COLOURS[index]})` } }, ` ${name}`);

class Chart {
  constructor(parent, title, names, format) {
    this.format = format;
    this.data = [[], ...names.map(() => [])];
    this.latest = element("strong", {}, "–");
    this.figure = element("figure", {}, element("figcaption", {}, element("span", {}, title, names.length > 1 && names.map(legend)), this.latest));
    this.names = names;
    parent.append(this.figure);
    new ResizeObserver(() => this.plot?.setSize({ width: this.figure.clientWidth - 20, height: HEIGHT })).observe(this.figure);
  }

  add(time, values, markers) {
    this.markers = markers;
    this.data[0].push(time);
    values.forEach((value, index) => this.data[index + 1].push(value));
    if (this.data[0].length > MAX_POINTS) this.data.forEach((series) => series.shift());
    this.latest.textContent = this.format(values[values.length - 1]);
    if (!this.plot) this.draw();
    else if (!document.hidden) this.plot.setData(this.data);
  }

  /** Rebuilds the charts, since the theme's colours may have changed. */
  draw() {
    this.plot?.destroy();
    const [text, line] = [colour("--faint"), colour("--line")];
    const axis = { stroke: text, grid: { stroke: line, width: 1 }, ticks: { show: false }, font: "11px system-ui" };
    const strokes = COLOURS.map(colour);
    this.plot = new uPlot(
      {
        width: this.figure.clientWidth - 20,
        height: HEIGHT,
        legend: { show: false },
        cursor: { y: false },
        axes: [
          { ...axis, size: 24, space: 75, values: (_, times) => times.map((time) => new Date(1000 * time).toLocaleTimeString("en-GB")) },
          { ...axis, size: 52, values: (_, values) => values.map(this.format) },
        ],
        scales: { y: { range: (_, low, high) => [0, (high || 1) * 1.1] } },
        series: [{}, ...this.names.map((label, index) => ({ label, stroke: strokes[index], width: 1.5 }))],
        hooks: { draw: [(plot) => this.drawMarkers(plot)] },
      },
      this.data,
      this.figure,
    );
  }

  drawMarkers(plot) {
    const { ctx, bbox } = plot;
    ctx.save();
    ctx.strokeStyle = colour("--bad");
    ctx.setLineDash([3, 3]);
    for (const time of this.markers ?? []) {
      const x = plot.valToPos(time, "x", true);
      if (x < bbox.left || x > bbox.left + bbox.width) continue;
      ctx.beginPath();
      ctx.moveTo(x, bbox.top);
      ctx.lineTo(x, bbox.top + bbox.height);
      ctx.stroke();
    }
    ctx.restore();
  }
}

export class Charts {
  constructor(parent) {
    this.rate = new Chart(parent, "Throughput (ops/s)", ["all"], (value) => (value === null ? "–" : formatCount(value)));
    this.latency = new Chart(parent, "Latency,", ["median", "p99"], formatMilliseconds);
    this.sync = new Chart(parent, "WAL fsync latency, p99", ["p99"], formatMilliseconds);
  }

  add(time, { rate, median, p99, sync }, markers) {
    this.rate.add(time, [rate], markers);
    this.latency.add(time, [median, p99], markers);
    this.sync.add(time, [sync], markers);
  }

  redraw() {
    for (const chart of [this.rate, this.latency, this.sync]) if (chart.plot) chart.draw();
  }
}
