"""The dashboard's page load time and failure detection time in a real browser, while 64 clients write."""

import subprocess
import time
from collections.abc import Callable
from typing import Any

from tests.support.browsers import running

from comity.chaos.cluster import Cluster

VIEWS = {
    "overview": "Topology",
    "keyspaces": "linearizable",
    "commands": "Slow",
    "traces": "SET",
    "events": "Connected to a peer",
}
"""For each view, a word that appears once it has loaded."""
UNTIL = """
const [word, done] = arguments;
const look = () => document.body.textContent.includes(word) ? done(performance.now()) : setTimeout(look, 20);
look();
"""


def run(rounds: int, log: Callable[[str], None]) -> dict[str, Any]:
    """Return the slowest page load, the time to show a killed leader, and the number of browser errors."""
    with Cluster(3) as cluster, running(cluster.directory / "profile") as browser:
        cluster.start()
        leader = cluster.wait_leader()
        other = next(node.endpoint for node in cluster.nodes if node is not leader)
        load = ["redis-benchmark", "-p", str(other.redis_port), "-c", "64", "-t", "set", "-n", str(10**9)]
        loads: dict[str, list[float]] = {view: [] for view in VIEWS}
        with subprocess.Popen(load, stdout=subprocess.DEVNULL) as clients:
            try:
                for number, view in enumerate(rounds * list(VIEWS)):
                    browser.get(f"http://{other.admin_address}/?{number}#{view}")
                    loads[view].append(browser.execute_async_script(UNTIL, VIEWS[view]) / 1000)
                time.sleep(2.0)  # The page polls faster right after loading.
                began = time.monotonic()
                leader.kill()
                browser.execute_async_script(UNTIL, "Lost the connection to a peer")
                missed_s = time.monotonic() - began
                state = browser.find_element("id", "state").text
            finally:
                clients.kill()
        errors = browser.get_log("browser")  # type: ignore[no-untyped-call]
    for view, took in loads.items():
        log(f"  {view}: {', '.join(f'{each:.2f}' for each in took)} s")
    log(f"  killed leader shown after {missed_s:.2f} s, state {state!r}; errors: {errors}")
    return {"load_s": max(map(max, loads.values())), "missed_s": missed_s, "errors": len(errors)}
