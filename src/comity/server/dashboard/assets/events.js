// The Events view: the recent log events of all nodes.

import { element, formatCount, formatDateTime, shownFields, styledText, table } from "./page.js";

const filter = { text: "", level: false };

function eventFilters(redraw) {
  const change = (name, value) => {
    filter[name] = value;
    redraw();
  };
  const text = element("input", { type: "search", placeholder: "Search", "aria-label": "Search events" });
  text.oninput = () => change("text", text.value);
  const level = element("button", { type: "button", "aria-pressed": String(filter.level) }, "Warnings and errors only");
  level.onclick = () => change("level", !filter.level);
  return element("div", { class: "tools" }, text, level);
}

/** Returns an event's displayed text, for searching. */
const searchText = ({ at, node, name, message, fields }) =>
  [formatDateTime(at / 1e6), `node ${node}`, message, name, ...shownFields(fields).flat()].join(" ").toLowerCase();

export function render({ events: allEvents, redraw }) {
  const fields = ({ fields: eventFields }) =>
    shownFields(eventFields).map(([name, value]) => element("span", {}, styledText("faint", `${name} `), `${value} `));
  const matching = allEvents.filter(
    (event) =>
      (!filter.level || event.level !== "info") &&
      searchText(event).includes(filter.text.toLowerCase()),
  );
  return [
    eventFilters(redraw),
    element(
      "p",
      { class: "faint" },
      `${formatCount(matching.length)} of ${formatCount(allEvents.length)} recent events. Newest first, in causal order.`,
    ),
    table(
      [
        ["Time", ({ at }) => element("time", {}, formatDateTime(at / 1e6))],
        ["Node", ({ node }) => `${node}`, true],
        ["Event", ({ level, message }) => styledText(level, message)],
        ["Details", fields],
      ],
      matching.slice(-300).reverse(),
    ),
  ];
}
