"""Take the dashboard screenshots, on three lightly loaded nodes whose leader is killed and restarted."""

from __future__ import annotations

import random
import shutil
import subprocess
import sys
import threading
import time
from pathlib import Path

import redis
from selenium import webdriver
from selenium.webdriver.chrome.service import Service

from comity.chaos.cluster import Cluster

IMAGES = Path(__file__).resolve().parents[2] / "docs" / "images"
KEYSPACES = {
    "carts": ("REPLICATION", "gossip"),
    "orders": ("SHARDS", "6"),
    "sessions": ("REPLICATION", "chain"),
    "stock": ("REPLICATION", "paxos"),
}
WATCHED_S = 45.0
TRACE = "0af7651916cd43dd8448eb211c80319c"
PICTURES = {
    "dashboard": (1280, 900, "light", "overview"),
    "dashboard-keyspaces": (1280, 1100, "light", "keyspaces"),
    "dashboard-traces": (1280, 1000, "light", f"traces/{TRACE}"),
    "dashboard-events": (1280, 700, "dark", "events"),
    "dashboard-narrow": (400, 860, "dark", "overview"),
}


def load(cluster: Cluster, ended: threading.Event, number: int) -> None:
    """Run one client, which sends most of its requests to the `orders` keyspace."""
    rng = random.Random(number)
    node = cluster.nodes[number % len(cluster.nodes)]
    while not ended.is_set():
        try:
            with node.client(2.0) as client:
                while not ended.wait(rng.expovariate(60)):
                    name = rng.choice([*KEYSPACES, "orders", "orders", "orders"])
                    # Use a skewed distribution, so that some keys are hot.
                    key = f"{name}:{int(rng.paretovariate(0.5))}"
                    if rng.random() < 0.3:
                        client.set(key, rng.randbytes(100))
                    else:
                        client.get(key)
        except redis.RedisError:
            ended.wait(0.2)


def main() -> None:
    options = webdriver.ChromeOptions()
    for flag in ("--headless=new", "--no-sandbox", "--disable-gpu", "--hide-scrollbars"):
        options.add_argument(flag)
    ended = threading.Event()
    with Cluster(3) as cluster:
        cluster.start()
        with cluster.node(1).client(10.0) as client:
            for name, words in KEYSPACES.items():
                client.execute_command("KEYSPACE", "CREATE", name, *words)
        urls = ",".join(endpoint.redis_address for endpoint in cluster.endpoints)
        watch = [sys.executable, "-m", "comity", "probe", "--url", f"redis://{urls}"]
        watcher = subprocess.Popen([*watch, "--rate", "40", "--keep", str(cluster.directory / "broken")])
        clients = [threading.Thread(target=load, args=(cluster, ended, number)) for number in range(12)]
        for each in clients:
            each.start()
        browser = webdriver.Chrome(options=options, service=Service(shutil.which("chromedriver")))
        leader = cluster.wait_leader()
        other = next(node for node in cluster.nodes if node is not leader)
        try:
            browser.get(f"http://{other.endpoint.admin_address}/")
            time.sleep(WATCHED_S / 2)
            leader.kill()
            time.sleep(3.0)
            leader.start()
            time.sleep(WATCHED_S / 2)
            with other.client(10.0) as client, client.pipeline(transaction=False) as commands:
                commands.execute_command("COMITY.TRACE", f"00-{TRACE}-b7ad6b7169203331-01")
                commands.mset({"orders:17": "paid", "sessions:17": "bought"}).execute()
            for name, (width, height, theme, view) in PICTURES.items():
                browser.set_window_size(width, height)
                script = f"if (document.documentElement.dataset.theme !== '{theme}') theme.click();"
                browser.execute_script(f"{script} location.hash = '{view}'")
                time.sleep(1.5)
                browser.save_screenshot(str(IMAGES / f"{name}.png"))
        finally:
            browser.quit()
            ended.set()
            watcher.terminate()
            for each in clients:
                each.join()


if __name__ == "__main__":
    main()
