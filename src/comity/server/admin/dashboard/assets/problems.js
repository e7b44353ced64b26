// Shows the serving node's verdict on the cluster's health, certificates, and the results of the probe.

import { element, formatDateTime, formatDuration, styledText } from "./page.js";

const MAX_VERDICT_AGE_S = 3600;

const KINDS = { healthy: "", unavailable: "bad", degraded: "bad", problem: "bad", warning: "warn", unknown: "faint" };

/** Returns whether the verdict has a problem with this name and subject. */
export const hasProblem = (cluster, name, subject) => cluster.verdict.problems.some((each) => each.name === name && each.subject === subject);

export const capitalized = (text) => text.replace(/^./, (first) => first.toUpperCase());

/** Renders the parts of a text that are in backticks as code. */
const withCode = (text) => text.split("`").map((part, index) => (index % 2 ? element("code", {}, part) : part));

/** Returns [CSS class, text] for the page's header. */
export function headline({ cluster: { verdict }, error }) {
  if (error) return ["bad", error];
  const hasWarning = verdict.state === "healthy" && verdict.problems.length > 0;
  return [hasWarning || verdict.state === "unknown" ? "warn" : KINDS[verdict.state], capitalized(verdict.headline)];
}

/** Returns the problems with their next steps. A status that is still on its way is not worth a line. */
export function problemList({ cluster, error }) {
  const problems = error ? [{ level: "problem", text: error }] : cluster.verdict.problems.filter(({ name }) => name !== "unchecked");
  const item = ({ level, text, remedy }) =>
    element("li", {}, element("span", { class: KINDS[level] }, withCode(capitalized(text))), remedy && element("div", { class: "faint" }, withCode(capitalized(remedy))));
  return problems.length > 0 && element("ul", { class: "problems" }, problems.map(item));
}

/** Returns when the TLS certificate in a node's status expires. */
export function certificateText(cluster, status) {
  if (!status?.certificate_ends_s) return styledText("faint", "no TLS");
  const secondsLeft = status.certificate_ends_s - cluster.at_ms / 1000;
  const kind = secondsLeft <= 0 ? "bad" : hasProblem(cluster, "certificate-ends", `node ${status.node}`) && "warn";
  return element("span", { class: kind, title: formatDateTime(1000 * status.certificate_ends_s) }, secondsLeft > 0 ? `in ${formatDuration(secondsLeft)}` : "expired");
}

/** Returns for how many seconds the probe has checked a keyspace: up to its last report, and not while its commands failed. */
export const verifiedSeconds = ({ since_s: since, at_s: at, unavailable_ms: unavailableMs = 0 }) => Math.max(0, at - since - unavailableMs / 1000);

/** Returns each keyspace's newest verdict from `comity probe`, across all nodes. */
export function latestVerdicts(cluster) {
  const results = new Map();
  for (const { sight } of cluster.nodes) {
    for (const verdict of sight?.verdicts ?? []) {
      if (cluster.at_ms / 1000 - verdict.at_s < MAX_VERDICT_AGE_S && !(results.get(verdict.keyspace)?.at_s > verdict.at_s)) results.set(verdict.keyspace, verdict);
    }
  }
  return results;
}
