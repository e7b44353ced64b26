// Computes rates and percentiles from the differences between successive counter samples.

import { commandName } from "./page.js";

/** Returns the latency in milliseconds at quantile `share`, or null without samples. `buckets` has a count
 * for each of `edges`, and one for larger values. */
export function percentile(buckets, edges, share) {
  const all = buckets.reduce((sum, each) => sum + each, 0);
  let left = share * all;
  if (!all) return null;
  for (let at = 0; at < edges.length; at++) {
    if (left <= buckets[at]) {
      const low = at ? edges[at - 1] : 0;
      return (low + (edges[at] - low) * (left / buckets[at])) / 1e6;
    }
    left -= buckets[at];
  }
  return edges[edges.length - 1] / 1e6;
}

export const sum = (lists) => lists.reduce((total, list) => list.map((each, at) => each + (total[at] ?? 0)), []);

const size = (buckets) => buckets.reduce((total, each) => total + each, 0);

/** Computes one node's rates between two of its samples. */
function between(before, now, seconds) {
  const change = (list, old = []) => list.map((each, at) => Math.max(0, each - (old[at] ?? 0)));
  const commands = {};
  for (const [name, counts] of Object.entries(now.latency)) {
    const buckets = change(counts, before.latency[name]).slice(1);
    if (size(buckets)) commands[name] = { rate: size(buckets) / seconds, buckets };
  }
  const known = new Map(before.groups.map((group) => [group.number, group.commands ?? 0]));
  const total = (errors) => Object.values(errors).reduce((all, each) => all + each, 0);
  return {
    commands,
    rate: Object.values(commands).reduce((all, each) => all + each.rate, 0),
    buckets: sum(Object.values(commands).map((each) => each.buckets)),
    sync: change(now.sync, before.sync).slice(1),
    errors: Math.max(0, total(now.errors) - total(before.errors)) / seconds,
    busy: Math.max(0, now.spent_ns - before.spent_ns) / 1e9 / seconds,
    groups: new Map(
      now.groups.map((group) => [
        group.number,
        Math.max(0, (group.commands ?? 0) - (known.get(group.number) ?? 0)) / seconds,
      ]),
    ),
  };
}

export class Figures {
  /** The per-second rates of each node. */
  nodes = new Map();
  #before = new Map();

  take(cluster) {
    for (const { node, sight, age_ms: age } of cluster.nodes) {
      const at = cluster.at_ms - age;
      const before = this.#before.get(node);
      if (!sight || age > 5000) this.nodes.delete(node);
      if (!sight || (before && at - before.at < 200)) continue;
      this.#before.set(node, { at, sight });
      if (before?.sight.incarnation === sight.incarnation)
        this.nodes.set(node, between(before.sight, sight, (at - before.at) / 1000));
    }
  }

  /** Returns the totals over all nodes. */
  all() {
    const nodes = [...this.nodes.values()];
    const add = (what) => nodes.reduce((total, each) => total + each[what], 0);
    return { rate: add("rate"), errors: add("errors"), buckets: sum(nodes.map((each) => each.buckets).filter(size)), sync: sum(nodes.map((each) => each.sync)) };
  }

  /** Returns [name, {rate, buckets}] for each command, summed over all nodes. */
  commands() {
    const found = {};
    for (const node of this.nodes.values()) {
      for (const [name, { rate, buckets }] of Object.entries(node.commands)) {
        const known = (found[commandName(name)] ??= { rate: 0, buckets: [] });
        known.rate += rate;
        known.buckets = sum([known.buckets, buckets]);
      }
    }
    return Object.entries(found).sort(([, one], [, other]) => other.rate - one.rate);
  }

  /** Returns a group's commands per second, summed over all nodes. */
  of(group) {
    return [...this.nodes.values()].reduce((total, node) => total + (node.groups.get(group) ?? 0), 0);
  }
}
