// Requests to the serving node, and logging out. `logins.py` is the other side.

/** Sends a request that ends after `timeoutMs`, and for which the browser opens no login prompt. */
export const request = (path, timeoutMs, { headers, ...options } = {}) =>
  // The page's own URL may contain credentials, which `fetch` rejects.
  fetch(location.origin + path, { ...options, headers: { ...headers, "X-Requested-With": "dashboard" }, signal: AbortSignal.timeout(timeoutMs) });

/** Replaces the credentials that the browser has stored, and resolves to whether that has worked. */
export function logOut() {
  const { promise, resolve } = Promise.withResolvers();
  const exchange = new XMLHttpRequest(); // Unlike `fetch`, it passes credentials through the browser's store.
  exchange.open("GET", `${location.origin}/logout`, true, "logged out", "none");
  exchange.timeout = 5000;
  exchange.onloadend = () => resolve(exchange.status === 200);
  exchange.send();
  return promise;
}
