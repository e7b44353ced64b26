// Turns the escaped text of a value back into the JSON that it holds.

const SHORT_ESCAPES = { "\\\\": "\\", "\\n": "\n", "\\r": "\r", "\\t": "\t" };

/** Decodes a run of `\xNN`. Throws if it is not UTF-8. */
const decoded = (bytes) => decodeURIComponent(bytes.replaceAll("\\x", "%"));

/** Writes unprintable characters as JSON's escapes, so that they stay visible. */
const jsonEscapes = (bytes) => decoded(bytes).replace(/[^]/g, (unit) => `\\u${unit.charCodeAt(0).toString(16).padStart(4, "0")}`);

const unescaped = (text, writeBytes) => text.replace(/\\[\\nrt]|(?:\\x[0-9a-f]{2})+/g, (found) => SHORT_ESCAPES[found] ?? writeBytes(found));

/** Returns a text as JSON, or null if it is not an object or an array. `isKnown` says that it is JSON, or a part of it. */
export function asJson(text, isKnown) {
  try {
    if (!isKnown && typeof JSON.parse(unescaped(text, decoded)) !== "object") return null;
    return unescaped(text, jsonEscapes);
  } catch {
    return null;
  }
}
