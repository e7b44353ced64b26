"""Take the dashboard screenshots, on three lightly loaded nodes whose leader is killed and restarted.

`--review DIRECTORY` also saves every view at full length: in light, in dark and on a narrow screen.
"""

import argparse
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
from selenium.webdriver.common.by import By
from selenium.webdriver.support.ui import WebDriverWait

from comity.chaos.cluster import Cluster

IMAGES = Path(__file__).resolve().parents[2] / "docs" / "images"
KEYSPACES = {
    "carts": ("REPLICATION", "gossip"),
    "orders": ("SHARDS", "6"),
    "sessions": ("REPLICATION", "chain"),
    "stock": ("REPLICATION", "paxos"),
}
TRACE = "0af7651916cd43dd8448eb211c80319c"
PICTURES = {
    "dashboard": (1280, 1160, "light", "overview"),
    "dashboard-keyspaces": (1280, 1000, "light", "keyspaces"),
    "dashboard-node": (1280, 900, "dark", "nodes/1"),
    "dashboard-traces": (1280, 900, "light", f"traces/{TRACE}"),
    "dashboard-events": (1280, 600, "dark", "events"),
    "dashboard-narrow": (400, 1400, "dark", "overview"),
}
REVIEWED_VIEWS = (
    *("overview", "nodes", "nodes/1", "keyspaces", "keyspaces/orders", "events", "commands"),
    *("traces", f"traces/{TRACE}", "keys", "keys/key=orders:17"),
)
REVIEWED_LOOKS = ((1280, "light"), (1280, "dark"), (400, "light"), (400, "dark"))
MAX_HEIGHT = 5000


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


def capture(browser: webdriver.Chrome, path: Path, width: int, height: int, theme: str, view: str) -> None:
    """Save a screenshot of a view. A height of 0 fits the page."""

    def resize(pixels: int) -> None:
        metrics = {"width": width, "height": pixels, "deviceScaleFactor": 1, "mobile": False}
        browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", metrics)

    resize(height or 600)
    script = f"if (document.documentElement.dataset.theme !== '{theme}') theme.click();"
    browser.execute_script(f"{script} location.hash = '{view}'")
    time.sleep(1.0 if height else 0.2)
    if view.startswith("traces/"):  # The spans of other nodes arrive with a later poll.
        WebDriverWait(browser, 30).until(lambda _: len(browser.find_elements(By.CLASS_NAME, "life")) == 3)
    if not height:
        resize(min(MAX_HEIGHT, browser.execute_script("return document.body.scrollHeight")))
    browser.save_screenshot(str(path))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=180.0, help="how much history to collect")
    parser.add_argument("--review", type=Path, metavar="DIRECTORY")
    args = parser.parse_args()
    options = webdriver.ChromeOptions()
    for flag in ("--headless=new", "--no-sandbox", "--disable-gpu", "--hide-scrollbars"):
        options.add_argument(flag)
    ended = threading.Event()
    with Cluster(3) as cluster:
        for node, zone in zip(cluster.nodes, "abc", strict=True):
            node.command += ["--labels", f"zone={zone}"]
        cluster.start()
        for name, words in KEYSPACES.items():
            cluster.change("KEYSPACE", "CREATE", name, *words)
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
            time.sleep(args.seconds * 0.4)
            leader.kill()
            time.sleep(args.seconds * 0.3)
            leader.start()
            time.sleep(args.seconds * 0.3)
            with other.client(10.0) as client, client.pipeline(transaction=False) as commands:
                commands.execute_command("COMITY.TRACE", f"00-{TRACE}-b7ad6b7169203331-01")
                commands.mset({"orders:17": "paid", "sessions:17": "bought"}).execute()
            for name, picture in PICTURES.items():
                capture(browser, IMAGES / f"{name}.png", *picture)
            for view in REVIEWED_VIEWS if args.review else ():
                for width, theme in REVIEWED_LOOKS:
                    path = args.review / f"{view.replace('/', '-')}-{theme}-{width}.png"
                    capture(browser, path, width, 0, theme, view)
        finally:
            browser.quit()
            ended.set()
            watcher.terminate()
            for each in clients:
                each.join()


if __name__ == "__main__":
    main()
