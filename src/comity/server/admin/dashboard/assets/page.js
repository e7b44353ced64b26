// DOM helpers: creating elements, updating the page in place, and formatting.

const SVG_TAGS = new Set(["svg", "defs", "marker", "path", "line", "text"]);

/** Creates an element. Strings are never parsed as HTML, because they may come from clients. */
export function element(tag, attributes = {}, ...children) {
  const namespace = SVG_TAGS.has(tag) ? "http://www.w3.org/2000/svg" : "http://www.w3.org/1999/xhtml";
  const created = document.createElementNS(namespace, tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("on")) created[name] = value;
    else if (name === "style") for (const [key, text] of Object.entries(value)) created.style.setProperty(key, text);
    else if (value !== undefined && value !== false) created.setAttribute(name, value === true ? "" : value);
  }
  created.append(...flattenChildren(children));
  return created;
}

/** Flattens children and drops the empty ones, as left by `condition && element(...)`. */
const flattenChildren = (parts) => parts.flat(Infinity).filter((part) => part !== null && part !== undefined && part !== false && part !== "");

/** Updates a parent's children to match `desired`, reusing unchanged nodes so that selection, focus and
 * expanded state survive. */
export function patchChildren(parent, ...desired) {
  const nodes = flattenChildren(desired).map((child) => (child instanceof Node ? child : document.createTextNode(child)));
  nodes.forEach((node, index) => {
    const existing = parent.childNodes[index];
    if (!existing) parent.append(node);
    else if (!patchNode(existing, node)) existing.replaceWith(node);
  });
  while (parent.childNodes.length > nodes.length) parent.lastChild.remove();
}

function patchNode(existing, desired) {
  if (existing.nodeName !== desired.nodeName) return false;
  if (existing.nodeType === Node.TEXT_NODE) {
    if (existing.data !== desired.data) existing.data = desired.data;
    return true;
  }
  for (const { name } of [...existing.attributes]) {
    if (!desired.hasAttribute(name) && name !== "open") existing.removeAttribute(name);
  }
  for (const { name, value } of desired.attributes) {
    if (existing.getAttribute(name) !== value) existing.setAttribute(name, value);
  }
  existing.onclick = desired.onclick;
  patchChildren(existing, ...desired.childNodes);
  return true;
}

/** Creates a table. Each column is [heading, function from row to cell, style]. The style is true for numbers, or "prose"
 * for text of any length. Only such text wraps. */
export function table(columns, rows) {
  const cell = (row, [heading, renderCell, style], isHeader) =>
    element(isHeader ? "th" : "td", { "data-label": heading, class: style === true ? "number" : style }, element("span", {}, renderCell(row)));
  return element(
    "div",
    { class: "wide" },
    element(
      "table",
      {},
      element(
        "thead",
        {},
        element("tr", {}, columns.map(([heading, , style]) => element("th", { class: style === true && "number" }, heading))),
      ),
      element(
        "tbody",
        {},
        rows.length
          ? rows.map((row) => element("tr", {}, columns.map((column, index) => cell(row, column, index === 0))))
          : element("tr", {}, element("td", { class: "faint", colspan: columns.length }, "None")),
      ),
    ),
  );
}

/** Creates a row of key figures. Each is [label, value, optional note]. */
export const tiles = (items) =>
  element(
    "dl",
    { class: "tiles" },
    items.map(([label, value, note]) => element("div", {}, element("dt", {}, label), element("dd", {}, value), note && element("dd", { class: "note" }, note))),
  );

/** Creates a list of [label, value] pairs, without the items that are false. */
export const facts = (items) =>
  element("dl", { class: "facts" }, items.filter(Boolean).map(([label, value]) => element("div", {}, element("dt", {}, label), element("dd", {}, value))));

export const styledText = (kind, text) => element("span", { class: kind }, text);

/** Lets a table cut off a long name that a user has chosen, if it lacks the room. */
export const clipped = (text, content = text) => (text.length > 16 ? element("span", { class: "clipped", title: text }, element("span", {}, content)) : content);

export const formatCount = (value) => Math.round(value).toLocaleString("en");

export const formatEntries = (count) => `${formatCount(count)} ${count === 1 ? "entry" : "entries"}`;

export function formatMilliseconds(value) {
  if (value === null) return "–";
  if (value > 0 && value < 0.095) return `${value.toFixed(2)} ms`;
  return value < 10 ? `${value.toFixed(1)} ms` : value < 1000 ? `${Math.round(value)} ms` : `${(value / 1000).toFixed(1)} s`;
}

export function formatBytes(value) {
  if (!value) return "–";
  const power = Math.min(4, Math.floor(Math.log2(value) / 10));
  const scaled = value / 2 ** (10 * power);
  return `${Number(scaled.toFixed(scaled < 100 ? 1 : 0))} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

export function formatDuration(seconds) {
  for (const [unitSeconds, name] of [[86400, "day"], [3600, "hour"], [60, "minute"]]) {
    const amount = Math.floor(seconds / unitSeconds);
    if (amount) return `${amount} ${name}${amount > 1 ? "s" : ""}`;
  }
  return `${Math.floor(seconds)} s`;
}

/** Writes the internal name of a shard, `orders:2`, as `orders (shard 2)`. */
export const shardName = (text) => `${text}`.replace(/^((?:keyspace )?:?[^\s:]+):(\d+)(?=:|$)/, "$1 (shard $2)");

/** Every `COMITY.` command but these is internal, or is one that `own_traffic.py` attributes to a tool or a handshake. */
const APPLICATION_COMMAND = /^comity\.(at|changes|charter|clusterid|consistency|digest|finalize|identify|lastid|lease|quorum|range|resetclock|scope|scrub|session|siblings|signed|token|trace|writes)\b/i;

/** Returns the command's name, or "(internal)" if only comity itself sends it. */
export const commandName = (name) => (/^comity\./i.test(name) && !APPLICATION_COMMAND.test(name) ? "(internal)" : name);

/** The fields of an event or a span as [name, value] pairs. */
export const shownFields = (fields) =>
  Object.entries(fields).map(([name, value]) => (name === "keyspace" || name === "group" ? ["keyspace", shardName(value)] : [name, value]));

// Every time on the page is in one zone: the browser's, or UTC if the user has chosen it.

/** Returns how far the selected time zone is ahead of UTC at a Unix time. */
export const zoneOffsetS = (ms) => (localStorage.zone === "UTC" ? 0 : -60 * new Date(ms).getTimezoneOffset());

/** Returns the selected time zone as `UTC` or, for example, `UTC+5:30`. */
export function zoneName(ms = Date.now()) {
  const minutes = Math.abs(zoneOffsetS(ms) / 60);
  if (!minutes) return "UTC";
  return `UTC${zoneOffsetS(ms) > 0 ? "+" : "−"}${Math.floor(minutes / 60)}${minutes % 60 ? `:${String(minutes % 60).padStart(2, "0")}` : ""}`;
}

/** Formats a Unix time as `2026-12-26 10:35:23`. */
export function formatDateTime(ms) {
  const shifted = new Date(ms + 1000 * zoneOffsetS(ms));
  return Number.isNaN(shifted.getTime()) ? "–" : shifted.toISOString().slice(0, 19).replace("T", " ");
}

export const formatTime = (ms) => formatDateTime(ms).slice(-8);
