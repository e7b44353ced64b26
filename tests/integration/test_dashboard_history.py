"""A failover stays on the dashboard's charts. `DASHBOARD_RELOAD_AFTER_S` sets the wait before the reload."""

import os
import time
from pathlib import Path

import pytest
from selenium import webdriver
from selenium.common.exceptions import StaleElementReferenceException
from selenium.webdriver import ActionChains
from selenium.webdriver.common.by import By
from selenium.webdriver.support.ui import WebDriverWait
from tests.support.browsers import REQUIRES_BROWSER, running

from comity.chaos.cluster import Cluster
from comity.node.status.history.timeline import FINE_S

RELOAD_AFTER_S = float(os.environ.get("DASHBOARD_RELOAD_AFTER_S", "300"))
CHART = "figure[aria-label='Shards led']"
READ_CHART = """
const [figure, done] = [document.querySelector(arguments[0]), arguments[1]];
const area = figure?.querySelector(".u-over");
if (!area) return done([]);
const { left, top, width } = area.getBoundingClientRect();
const readings = [];
for (let x = 1; x < width; x += 2) {
  area.dispatchEvent(new MouseEvent("mousemove", { clientX: left + x, clientY: top + 20, movementX: 2 }));
  await null; // uPlot updates its cursor in a microtask.
  readings.push([x, [...figure.querySelectorAll(".legend b")].map((value) => value.textContent)]);
}
done(readings);
"""
"""A script that moves the pointer across a chart, and returns the legend's values at each position."""

pytestmark = [*REQUIRES_BROWSER, pytest.mark.soak]


def positions(browser: webdriver.Chrome, values: dict[int, str]) -> list[int]:
    """Return the positions in the chart at which these nodes have these values."""
    readings = browser.execute_async_script(f"(async () => {{{READ_CHART}}})()", CHART)
    return [
        x
        for x, legend in readings
        if len(legend) == 3 and all(legend[node - 1] == value for node, value in values.items())
    ]


def find_failover(browser: webdriver.Chrome, old: int, new: int) -> None:
    """Find the old leader's line, then the marker of its loss, then its gap and the new leader's line."""
    wait = WebDriverWait(browser, 40.0, 0.2, [StaleElementReferenceException])
    before = wait.until(lambda _: positions(browser, {old: "1", new: "0"}), "no sample before the failover")
    after = wait.until(lambda _: positions(browser, {old: "–", new: "1"}), "no sample after the failover")
    lost = f"{CHART} .marker.problem[title*='Lost the connection to a peer: node {old}']"
    marker = wait.until(lambda _: browser.find_element(By.CSS_SELECTOR, lost), "no marker")
    assert min(before) < float(marker.value_of_css_property("left").removesuffix("px")) < max(after)
    assert f"Leader lost: node {old}" in browser.find_element(By.ID, "chart-events").text


def test_failover_is_on_the_charts_after_a_reload(tmp_path: Path) -> None:
    with Cluster(3) as cluster, running(tmp_path) as browser:
        cluster.start()
        old = cluster.wait_leader()
        survivor = next(node for node in cluster.nodes if node is not old)
        browser.get(f"http://{survivor.endpoint.admin_address}/")
        WebDriverWait(browser, 40.0).until(lambda _: positions(browser, {old.number: "1"}))
        time.sleep(FINE_S)  # A sample's time is rounded up, so the first may still be in the future.
        old.kill()
        new = cluster.wait_leader()
        time.sleep(RELOAD_AFTER_S)
        browser.refresh()
        find_failover(browser, old.number, new.number)

        # The killed node has lost its memory, and gets its own past back from the others.
        old.start()
        cluster.wait_ready()
        browser.get(f"http://{old.endpoint.admin_address}/")
        find_failover(browser, old.number, new.number)
        assert browser.get_log("browser") == []  # type: ignore[no-untyped-call]

        area = browser.find_element(By.CSS_SELECTOR, f"{CHART} .u-over")
        browser.execute_script("arguments[0].scrollIntoView({block: 'center'})", area)
        assert browser.find_elements(By.CSS_SELECTOR, "#history [aria-pressed=true]")
        ActionChains(browser).click_and_hold(area).move_by_offset(60, 0).release().perform()
        WebDriverWait(browser, 10.0).until_not(
            lambda _: browser.find_elements(By.CSS_SELECTOR, "#history [aria-pressed=true]"), "no zoom"
        )
