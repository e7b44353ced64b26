// The Keys view: a read-only browser of keys and values.
//
// The URL holds the search, as in `#keys/db=0&match=user:*`, so links and the Back button work. The node sends keys and
// values as escaped text, and this module puts them only into text nodes.

import { sumOf } from "./cluster.js";
import { asJson } from "./json_text.js";
import { element, formatBytes, formatCount, styledText, table } from "./page.js";
import { request as send } from "./requests.js";
import { TYPES } from "./types.js";

/** Draws a cell, for each style of column that a data type can name. */
const CELLS = { data: elementCell, text: String, number: String, code: (text) => element("code", { class: "command" }, text), fields: (_, row) => entryFields(row) };
const column = ([title, style]) => [title, (row) => CELLS[style](row[title === "Rank" ? "index" : title.toLowerCase()], row), style === "number" || (style !== "code" && "prose")];
const SEARCH_FIELDS = ["db", "match", "type"];
const UNAVAILABLE = "–";
/** Longer than the node's own limit, so that its error arrives first. */
const TIMEOUT_MS = 20_000;
const JSON_TYPE = "ReJSON-RL";

/** The latest request: its part of the URL, and its `page` or `error` once it has finished. */
let current = null;
/** Whether a link of the pager has led to the page that is being loaded. */
let isPaging = false;

const linkTo = (parameters) => `#keys/${new URLSearchParams(Object.entries(parameters).filter(([name, value]) => value || name === "key"))}`;

/** Returns the parameters in the URL. `cursor` pages through keys, `at` through the value of `key`, and `offset` through its
 * element `item`. */
const parse = (argument) => Object.fromEntries(new URLSearchParams(argument));

/** Reads the page that the URL names. Polls do not repeat this, because each read is work for the cluster. */
export function load({ argument, redraw }) {
  if (current?.argument === argument) return;
  const request = (current = { argument });
  const { db, match = "", type = "", cursor = "", key, at = "", item = "", offset = "" } = parse(argument);
  const form = document.querySelector("form.key-search");
  if (form) for (const [name, value] of Object.entries({ db: db ?? "0", match, type })) form.elements[name].value = value;
  const [path, query] = key === undefined ? ["keys", { match, type, cursor, group: 1 }] : ["key", { key, cursor: at, ...(item && { element: item, offset }) }];
  send(`/${path}?${new URLSearchParams({ db: db ?? "0", ...query })}`, TIMEOUT_MS)
    .then(async (response) => {
      const body = await response.json();
      Object.assign(request, response.ok ? { page: body } : { error: body.error });
    })
    .catch((error) => (request.error = `Cannot reach this node: ${error.message}`))
    .then(redraw)
    .then(() => current === request && restoreFocus());
}

/** The pager is gone while a page loads, and takes the keyboard's focus with it. */
function restoreFocus() {
  if (isPaging && document.activeElement === document.body) document.querySelector(".pager a:last-of-type")?.focus();
  isPaging = false;
}

// Data that was read earlier is not shown again after a visit to another view.
window.addEventListener("hashchange", () => location.hash.split("/")[0] === "#keys" || (current = null));

function searchForm({ db = "0", match = "", type = "" }, state) {
  const onsubmit = (event) => {
    event.preventDefault();
    const search = Object.fromEntries(SEARCH_FIELDS.map((name) => [name, event.target.elements[name].value]));
    const link = linkTo(event.submitter?.value === "open" ? { db: search.db, key: search.match } : search);
    current = null;
    if (location.hash === link) load({ ...state, argument: link.slice("#keys/".length) });
    else location.hash = link;
  };
  const option = (value, label) => element("option", { value, selected: value === type }, label);
  return element(
    "form",
    { class: "tools key-search", role: "search", onsubmit },
    element("label", { class: "pattern" }, "Pattern or key", element("input", { name: "match", value: match, placeholder: "user:*", autocomplete: "off", autocapitalize: "off", spellcheck: "false" })),
    element("label", {}, "Database", element("input", { name: "db", type: "number", min: 0, value: db, required: true })),
    element("label", {}, "Type", element("select", { name: "type" }, option("", "any"), [...TYPES.keys()].map((name) => option(name, name)))),
    element("button", { value: "search" }, "Search"),
    element("button", { value: "open" }, "Open key"),
  );
}

/** Shows a key or a value, and says how much of it was left out. */
function data({ text, omitted_bytes: omitted }) {
  const shown = text ? element("code", { class: "data" }, text) : styledText("faint", "(empty)");
  return [shown, omitted > 0 && styledText("faint", ` … ${formatCount(omitted)} more bytes`)];
}

/** Shows an element of a collection, with a link to all of it if it is cut. */
function elementCell(cell) {
  if (!cell.element) return data({ text: asJson(cell.text) ?? cell.text });
  return [data(cell), " ", element("a", { href: linkTo({ ...parse(current.argument), item: cell.element }) }, "Show all")];
}

function entryFields({ fields, omitted_fields: omitted }) {
  const rows = fields.map(([name, value]) => element("div", {}, elementCell(name), styledText("faint", " = "), elementCell(value)));
  return [rows, omitted > 0 && styledText("faint", `… ${formatCount(omitted)} more fields`)];
}

function formatLength({ type, length }) {
  if (length === null) return UNAVAILABLE;
  const [unit, plural] = TYPES.get(type).units;
  return `${formatCount(length)} ${length === 1 ? unit : plural}`;
}

/** Writes a TTL with its two largest units, as in `1 h 56 min`. */
function formatTtl({ ttl_ms: ms }) {
  if (ms === null) return UNAVAILABLE;
  if (ms < 0) return ms === -1 ? "none" : "expired";
  const seconds = Math.ceil(ms / 1000);
  const parts = [[seconds / 86400, "d"], [(seconds / 3600) % 24, "h"], [(seconds / 60) % 60, "min"], [seconds % 60, "s"]];
  const first = parts.findIndex(([amount]) => amount >= 1);
  return first < 0 ? "0 s" : parts.slice(first, first + 2).map(([amount, unit]) => `${formatCount(Math.floor(amount))} ${unit}`).join(" ");
}

const DETAILS = [
  ["Type", ({ type }) => type ?? UNAVAILABLE],
  ["TTL", formatTtl, true],
  ["Length", formatLength, true],
  ["Size", ({ bytes }) => formatBytes(bytes), true],
];

/** Returns the links to the first and the next page. `name` is the parameter that holds the cursor. */
function pager(parameters, name, next, summary) {
  const link = (cursor, label) => element("a", { href: linkTo({ ...parameters, [name]: cursor }), onclick: () => void (isPaging = true) }, label);
  return element(
    "p",
    { class: "tools pager" },
    styledText("faint", summary),
    parameters[name] && link("", "First page"),
    next !== null && link(next, "Next page"),
  );
}

function prefixTable(parameters, prefixes) {
  const link = ({ prefix, match }) => element("a", { href: linkTo({ ...parameters, match, cursor: "" }) }, data({ text: `${prefix}…` }));
  return table([["Prefix", link, "prose"], ["Keys on this page", ({ count }) => formatCount(count), true]], prefixes);
}

function keyList(parameters, { keys, prefixes, cursor }) {
  const name = ({ key }) => (key.omitted_bytes ? data(key) : element("a", { href: linkTo({ ...parameters, key: key.text }) }, data(key)));
  const total = keys.length + sumOf(prefixes, "count");
  const count = `${formatCount(total)} ${total === 1 ? "key" : "keys"} on this page.`;
  const rest = cursor === null ? "The search is complete." : "More keys remain to be searched.";
  return [
    pager(parameters, "cursor", cursor, `${count} ${rest}`),
    prefixes.length > 0 && prefixTable(parameters, prefixes),
    (keys.length > 0 || !prefixes.length) && table([["Key", name, "prose"], ...DETAILS], keys),
  ];
}

function copyValue() {
  getSelection().selectAllChildren(document.querySelector(".string-value code"));
  document.execCommand("copy"); // Without TLS, only a page on localhost has the Clipboard API.
}

/** Shows a value that is one text. JSON has its own escapes, and gets no others. */
function textValue({ type, rows: [{ value }] }, isWhole) {
  const json = (isWhole || type === JSON_TYPE) && asJson(value.text, type === JSON_TYPE);
  return [
    json && isWhole && element("p", { class: "tools" }, element("button", { type: "button", onclick: copyValue }, "Copy JSON")),
    element("div", { class: "string-value" }, data(json ? { text: json } : value)),
  ];
}

function keyValue(parameters, page) {
  const heading = element("h2", {}, data(page.key));
  if (page.type === "none") return [heading, element("p", { class: "faint" }, "This key does not exist.")];
  const facts = element("dl", { class: "key-facts" }, DETAILS.map(([name, format]) => element("div", {}, element("dt", {}, name), element("dd", {}, format(page)))));
  const columns = parameters.item ? [] : Object.entries(TYPES.get(page.type).columns).map(column);
  const cursorName = parameters.item ? "offset" : "at";
  const isWhole = !parameters[cursorName] && page.cursor === null;
  const part = columns.length ? `${formatLength({ ...page, length: page.rows.length })} on this page.` : `From byte ${formatCount(page.rows[0].offset)}.`;
  return [
    heading,
    facts,
    !isWhole && pager(parameters, cursorName, page.cursor, part),
    columns.length ? table(columns, page.rows) : textValue(page, isWhole),
  ];
}

export function render(state) {
  const parameters = parse(state.argument);
  const { key, at, item, offset, ...search } = parameters;
  const { page, error } = current?.argument === state.argument ? current : {};
  const result = page && (key === undefined ? keyList(parameters, page) : keyValue(parameters, page));
  return [
    searchForm(parameters, state),
    element(
      "div",
      { class: "keys" },
      key !== undefined && element("a", { href: linkTo(item ? { ...search, key, at } : search) }, item ? "Back to the value" : "Back to the keys"),
      error ? element("p", { class: "bad", role: "alert" }, error) : (result ?? element("p", { class: "faint" }, "Loading…")),
    ),
  ];
}
