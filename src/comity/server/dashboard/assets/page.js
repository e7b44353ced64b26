// DOM helpers: creating elements, updating the page in place, and formatting.

const DRAWN = new Set(["svg", "defs", "marker", "path", "line", "text"]);

/** Creates an element. Strings are never parsed as HTML, because they may come from clients. */
export function element(tag, given = {}, ...children) {
  const kind = DRAWN.has(tag) ? "http://www.w3.org/2000/svg" : "http://www.w3.org/1999/xhtml";
  const made = document.createElementNS(kind, tag);
  for (const [name, value] of Object.entries(given)) {
    if (name.startsWith("on")) made[name] = value;
    else if (name === "style") for (const [key, text] of Object.entries(value)) made.style.setProperty(key, text);
    else if (value !== undefined && value !== false) made.setAttribute(name, value === true ? "" : value);
  }
  made.append(...kept(children));
  return made;
}

/** Flattens children and drops the empty ones, as left by `condition && element(...)`. */
const kept = (parts) => parts.flat(Infinity).filter((part) => part !== null && part !== undefined && part !== false && part !== "");

/** Updates a parent's children to match `wanted`, reusing unchanged nodes so that selection, focus and
 * expanded state survive. */
export function show(parent, ...wanted) {
  const nodes = kept(wanted).map((each) => (each instanceof Node ? each : document.createTextNode(each)));
  nodes.forEach((node, at) => {
    const there = parent.childNodes[at];
    if (!there) parent.append(node);
    else if (!become(there, node)) there.replaceWith(node);
  });
  while (parent.childNodes.length > nodes.length) parent.lastChild.remove();
}

function become(there, wanted) {
  if (there.nodeName !== wanted.nodeName) return false;
  if (there.nodeType === Node.TEXT_NODE) {
    if (there.data !== wanted.data) there.data = wanted.data;
    return true;
  }
  for (const { name } of [...there.attributes]) {
    if (!wanted.hasAttribute(name) && name !== "open") there.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    if (there.getAttribute(name) !== value) there.setAttribute(name, value);
  }
  there.onclick = wanted.onclick;
  show(there, ...wanted.childNodes);
  return true;
}

/** Creates a table. Each column is [heading, function from row to cell, whether it is numeric]. */
export function table(columns, rows) {
  const cell = (row, [heading, tell, number], first) =>
    element(first ? "th" : "td", { "data-label": heading, class: number && "number" }, element("span", {}, tell(row)));
  return element(
    "div",
    { class: "wide" },
    element(
      "table",
      {},
      element(
        "thead",
        {},
        element("tr", {}, columns.map(([heading, , number]) => element("th", { class: number && "number" }, heading))),
      ),
      element(
        "tbody",
        {},
        rows.length
          ? rows.map((row) => element("tr", {}, columns.map((column, at) => cell(row, column, at === 0))))
          : element("tr", {}, element("td", { class: "faint", colspan: columns.length }, "None")),
      ),
    ),
  );
}

export const count = (value) => Math.round(value).toLocaleString("en");

export function milliseconds(value) {
  if (value === null) return "–";
  return value < 10 ? `${value.toFixed(1)} ms` : value < 1000 ? `${Math.round(value)} ms` : `${(value / 1000).toFixed(1)} s`;
}

export function bytes(value) {
  if (!value) return "–";
  const power = Math.min(4, Math.floor(Math.log2(value) / 10));
  return `${(value / 2 ** (10 * power)).toFixed(power > 2 ? 1 : 0)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

export function duration(seconds) {
  for (const [size, name] of [[86400, "day"], [3600, "hour"], [60, "minute"]]) {
    const found = Math.floor(seconds / size);
    if (found) return `${found} ${name}${found > 1 ? "s" : ""}`;
  }
  return `${Math.floor(seconds)} s`;
}

/** Writes the internal name of a shard, `orders:2`, as `orders (shard 2)`. */
export const shardName = (text) => `${text}`.replace(/^((?:keyspace )?[^\s:]+):(\d+)(?=:|$)/, "$1 (shard $2)");

/** Returns the command's name, or "(internal)" if only comity's own tools send it. */
export const commandName = (name) => (/^comity\.(?!at\b|siblings\b|token\b|quorum\b|session\b|consistency\b)/i.test(name) ? "(internal)" : name);

/** The fields of an event or a span as [name, value] pairs. */
export const shownFields = (fields) =>
  Object.entries(fields).map(([name, value]) => (name === "keyspace" || name === "group" ? ["keyspace", shardName(value)] : [name, value]));

export const clock = (ms) => new Date(ms).toLocaleTimeString("en-GB");
