// Changes to keyspaces: their buttons, their confirmation, and the notices that say what became of them.

import { element, formatCount } from "./page.js";
import { request } from "./requests.js";

/** The node gives up after 15 s, and says so. */
const TIMEOUT_MS = 20_000;
const UNKNOWN = "The outcome is unknown";
const ADVICE = "It may still take effect, so check before you repeat it.";

const countShards = (count) => `${formatCount(count)} shard${count === 1 ? "" : "s"}`;

/** The actions, by the subcommand of KEYSPACE that they send. The node accepts a change before it is complete, so
 * `remainder` returns what the cluster's status does not show yet, or "" once it shows all. */
const ACTIONS = {
  ALTER: {
    button: "Reshard",
    applies: ({ partition }) => partition,
    question: ({ name, shards }) => `Keyspace ${name} has ${countShards(shards.length)}. It stays online during resharding.`,
    label: "New number of shards:",
    words: (input) => ["SHARDS", input],
    title: (name, input) => `Reshard ${name} to ${input}`,
    remainder: ({ shards, state, trouble }, input) =>
      state === "active" && shards.length === Number(input) ? "" : `It has ${countShards(shards.length)}, and is ${state}. ${trouble}`,
  },
  LEAD: {
    button: "Transfer leader",
    applies: ({ name, replication }) => replication === "raft" && name !== "default",
    question: ({ name }) => `Transfer leadership of keyspace ${name} to a node that holds a replica.`,
    label: "Node ID:",
    words: (input) => [input],
    title: (name, input) => `Transfer leadership of ${name} to node ${input}`,
    remainder(keyspace, input, { cluster, shards }) {
      const node = Number(input);
      const held = shards.filter((shard) => shard.keyspace === keyspace && shard.nodes.includes(node));
      const led = held.filter(({ leader }) => leader === node).length;
      if (led > 0 && led === held.length) return "";
      const isDown = cluster.nodes.find((row) => row.node === node)?.down;
      return isDown ? `Node ${node} is unreachable, and cannot lead until it is back.` : `Node ${node} leads ${led} of its ${countShards(held.length)}.`;
    },
  },
  DROP: {
    button: "Drop",
    applies: ({ name }) => name !== "default",
    question: ({ name }) => `Keyspace ${name} and all its keys will be deleted.`,
    label: "Type the keyspace name to confirm:",
    objection: (name, input) => input !== name && `The name does not match. Type ${name} to confirm.`,
    words: () => ["DELETE"],
    title: (name) => `Drop ${name}`,
  },
};

/** The latest attempt at each action on each keyspace. Its `stage` is one of `STAGES`. */
const attempts = new Map();
const STAGES = { sent: "faint", unknown: "warn", refused: "bad", accepted: "warn", done: "good" };

/** Sends a KEYSPACE command once, and returns the stage that it has reached, with a text. */
async function send(words) {
  try {
    const body = JSON.stringify({ words });
    const response = await request("/keyspaces", TIMEOUT_MS, { method: "POST", headers: { "Content-Type": "application/json" }, body });
    const { error } = await response.json();
    if (response.ok) return { stage: "accepted" };
    if (response.status >= 500 || error.startsWith("INDETERMINATE")) return { stage: "unknown", text: `${UNKNOWN}: ${error}` };
    return { stage: "refused", text: `Failed: ${error}` };
  } catch {
    return { stage: "unknown", text: `${UNKNOWN}, because no answer came from the node. ${ADVICE}` };
  }
}

/** Asks for a confirmation, sends the action, and reports on it. Every action goes through here. */
function perform(subcommand, keyspace, redraw) {
  const [action, { name }, dialog] = [ACTIONS[subcommand], keyspace, document.getElementById("confirmation")];
  const key = `${subcommand} ${name}`;
  const field = element("input", { name: "value", required: true, autocomplete: "off" });
  const message = element("p", { role: "alert" });
  const confirm = element("button", {}, "Confirm");
  const cancel = element("button", { type: "button", onclick: () => dialog.close() }, "Cancel");
  const say = (kind, text) => Object.assign(message, { className: kind, textContent: text });
  const setBusy = (isBusy) => {
    confirm.disabled = field.readOnly = isBusy;
    cancel.textContent = isBusy ? "Stop waiting" : "Cancel";
    form.ariaBusy = isBusy;
  };

  async function onsubmit(event) {
    event.preventDefault();
    const input = field.value.trim();
    const objection = attempts.get(key)?.isInFlight ? "The node has not answered your previous request yet." : action.objection?.(name, input);
    if (objection) return say("bad", objection);
    const attempt = { action, name, input, isInFlight: true, stage: "sent", text: "Waiting for the node…" };
    attempts.set(key, attempt);
    setBusy(true);
    say(STAGES.sent, attempt.text);
    dialog.onclose = () => {
      if (attempt.isInFlight) Object.assign(attempt, { stage: "unknown", text: `${UNKNOWN}, because the request was already sent. ${ADVICE}` });
      redraw();
    };
    Object.assign(attempt, await send([subcommand, name, ...action.words(input)]), { isInFlight: false, isDismissed: false });
    const isShown = dialog.open && form.isConnected;
    if (isShown && attempt.stage === "refused") {
      attempts.delete(key); // The dialog stays open, for a correction.
      setBusy(false);
      say(STAGES.refused, attempt.text);
      field.focus();
    } else if (isShown) dialog.close();
    redraw();
  }

  const form = element(
    "form",
    { onsubmit },
    element("p", {}, action.question(keyspace)),
    element("label", {}, `${action.label} `, field),
    message,
    element("div", { class: "tools" }, confirm, cancel),
  );
  dialog.replaceChildren(form);
  dialog.showModal();
}

/** Returns the buttons for the actions that the user may run on a keyspace. */
export function actionButtons({ cluster, redraw }, keyspace) {
  const offered = (cluster.user ? cluster.permitted[keyspace.name] : []).filter((subcommand) => ACTIONS[subcommand].applies(keyspace));
  const button = (subcommand) => element("button", { type: "button", onclick: () => perform(subcommand, keyspace, redraw) }, ACTIONS[subcommand].button);
  return offered.length > 0 && element("span", { class: "tools" }, offered.map(button));
}

/** Returns the next stage of an accepted attempt, with a text. */
function progressOf({ action, name, input }, state) {
  if (!action.remainder) return { stage: "done", text: "Done." };
  if (state.error || !state.cluster) return { text: "Accepted. Its progress is unknown." };
  const keyspace = state.cluster.keyspaces.find((each) => each.name === name);
  if (!keyspace) return { stage: "refused", text: "The keyspace no longer exists." };
  const remainder = action.remainder(keyspace, input, state);
  return remainder ? { text: `Pending. ${remainder}` } : { stage: "done", text: "Done." };
}

/** Brings the attempts up to date with the cluster's status, and returns a notice for each. */
export function updateNotices(state) {
  for (const attempt of attempts.values()) if (attempt.stage === "accepted") Object.assign(attempt, progressOf(attempt, state));
  const notice = (attempt) => {
    const onclick = () => {
      attempt.isDismissed = true;
      state.redraw();
    };
    return element(
      "p",
      { class: "split" },
      element("span", { class: STAGES[attempt.stage] }, `${attempt.action.title(attempt.name, attempt.input)}: ${attempt.text}`),
      element("button", { type: "button", class: "link", onclick }, "Dismiss"),
    );
  };
  return [...attempts.values()].filter(({ isDismissed }) => !isDismissed).map(notice);
}
