"""What the dashboard reports about commands, keys and events, in a real browser against real nodes."""

import json
import time
from base64 import b64encode
from urllib.parse import urlencode

import pytest
import redis
from selenium.webdriver import ActionChains, Keys
from selenium.webdriver.common.by import By
from tests.support.browsers import REQUIRES_BROWSER, running
from tests.support.faulty_nodes import PatchedNodes
from tests.support.waiting import until

from comity.chaos.cluster import Cluster

pytestmark = [*REQUIRES_BROWSER, pytest.mark.slow, pytest.mark.stable_leader]

QUICK_ALERTS = """
from comity.node.status import alert_manager

alert_manager.RESOLVE_AFTER_NS = 10**9
"""
USERS = {"admin": "+@all ~* &*", "support": "+comity.cluster +@read +select %R~orders:*"}
ROWS = """
const heading = [...document.querySelectorAll("#view h2")].find((each) => each.textContent === arguments[0]);
const table = arguments[0] ? heading?.nextElementSibling : document.querySelector("#view table");
const cells = (row) => [...row.querySelectorAll("[data-label]")];
return [...(table?.querySelectorAll("tbody tr") ?? [])]
  .filter((row) => cells(row).length)
  .map((row) => Object.fromEntries(cells(row).map((cell) => [cell.dataset.label, cell.textContent])));
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    network = PatchedNodes(range(1, 4), tmp_path_factory.mktemp("patch"), QUICK_ALERTS, where=(1, 2, 3))
    with Cluster(3, network=network, engine="memory") as cluster:
        cluster.start()
        with cluster.node(1).client(20.0) as client:
            client.config_set("comity-alerts-off", "slow-disk")
            for user, rules in USERS.items():
                client.execute_command("ACL", "SETUSER", user, "on", ">pw", *rules.split())
        yield cluster


@pytest.fixture
def client(cluster):
    with cluster.node(1).client(20.0) as client:
        yield client


class Page:
    """The dashboard of a cluster in a browser."""

    def __init__(self, cluster, browser):
        self.cluster, self.browser = cluster, browser

    def open(self, view, user="admin", node=1):
        login = b64encode(f"{user}:pw".encode()).decode()
        self.browser.get("about:blank")
        headers = {"Authorization": f"Basic {login}"}
        self.browser.execute_cdp_cmd("Network.setExtraHTTPHeaders", {"headers": headers})
        self.browser.get(f"http://{self.cluster.node(node).endpoint.admin_address}/#{view}")
        self.wait_for(f"Logged in as {user}")

    def open_key(self, key):
        self.open(f"keys/{urlencode({'key': key})}")
        self.wait_for("TTL")

    def text(self, selector="body"):
        return self.browser.execute_script(
            "return document.querySelector(arguments[0])?.textContent", selector
        )

    def wait_for(self, text):
        until(f"the page has {text!r}", lambda: text in self.text(), pause_s=0.05)

    def rows(self, heading=""):
        return self.browser.execute_script(ROWS, heading)

    def filter_by(self, text):
        field = self.browser.find_element(By.CSS_SELECTOR, ".filters input")
        field.send_keys(Keys.CONTROL, "a")
        field.send_keys(text)


@pytest.fixture(scope="module")
def page(cluster, tmp_path_factory):
    with running(tmp_path_factory.mktemp("profile")) as browser:
        browser.execute_cdp_cmd("Network.enable", {})
        yield Page(cluster, browser)


def fail(client, *command):
    with pytest.raises(redis.ResponseError):
        client.execute_command(*command)


def read(cluster, node, key, count):
    with cluster.node(node).client(20.0) as client:
        for _ in range(count // 1000):
            pipeline = client.pipeline(transaction=False)
            for _ in range(1000):
                pipeline.get(key)
            pipeline.execute()


def report_verdict(cluster, **fields):
    now_s = int(time.time())
    verdict = {"keyspace": "default", "level": "linearizable", "holds": True, "operations": 1}
    for node in cluster.nodes:
        with node.client(20.0) as client:
            text = json.dumps(verdict | {"since_s": now_s, "at_s": now_s} | fields)
            client.execute_command("COMITY.VERDICT", text)


def test_thousand_reads_on_an_idle_cluster_make_a_hot_key(cluster, page):
    page.open("commands")
    read(cluster, 3, "lukewarm", 1000)
    (row,) = until("a hot key", lambda: page.rows("Hot and large keys"))
    assert (row["Key"], row["% of traffic"]) == ("lukewarm", "100 % on node 3")


def test_hottest_key_has_the_highest_rate_and_not_the_highest_share(cluster, page):
    def rates():
        rows = page.rows("Hot and large keys")
        found = {row["Key"]: int(row["ops/s"].replace(",", "")) for row in rows}
        return found.get("second", 0) > 150 and found.get("first", 0) > 4 * found["second"] and found

    page.open("commands")
    read(cluster, 1, "first", 36_000)
    read(cluster, 2, "second", 4000)
    found = until("both keys have their rates", rates)
    assert list(found)[:2] == ["first", "second"]
    assert found["first"] <= 36_500 / 10


def test_administrator_sees_each_cause_and_filters_by_key(cluster, client, page):
    with cluster.node(2).client(20.0) as other:
        fail(other, "FT.SEARCH", "products", "*")
        fail(other, "EVAL", "return price.net", 1, "cart:1")
    fail(client, "GTE", "order:1")
    client.mset({"text:1": "a", "text:2": "b"})
    for key in ("text:1", "text:1", "text:2"):
        fail(client, "LPUSH", key, "x")
    page.open("commands")
    page.wait_for("cart:1")
    causes = {row["Command"]: row["Error"] for row in page.rows("Failed commands")}
    assert "products" in causes["FT.SEARCH"]
    assert "nonexistent global variable 'price'" in causes["EVAL"]
    assert "unknown command 'GTE'" in causes["(unknown)"]
    page.filter_by("text:1")
    rows = page.rows("Failed commands")
    assert [(row["Command"], row["Keys"], row["Count"]) for row in rows] == [("LPUSH", "text:1", "2")]


def test_key_in_a_scripts_error_is_hidden_from_a_restricted_user(client, page):
    client.config_resetstat()
    fail(client, "EVAL", "return redis.error_reply(KEYS[1]..' is locked')", 1, "customer:7")
    page.open("commands")
    page.wait_for("customer:7 is locked")
    page.open("commands", "support")
    rows = page.rows("Failed commands")
    assert ("EVAL", "ERR …") in [(row["Command"], row["Error"]) for row in rows]
    assert "ERR" in [row["Error"] for row in page.rows("Errors since node start")]
    assert "customer" not in page.browser.page_source


@pytest.mark.parametrize("command", [("JSON.SET", "document", "$"), ("SET", "text")])
def test_json_value_is_shown_and_copied_as_valid_json(client, page, command):
    value = {"a": '"q"\n', "b": "\\x41 é\u202e\U000e0001"}
    client.execute_command(*command, json.dumps(value, ensure_ascii=False))
    page.open_key(command[1])
    shown = page.text(".string-value")
    assert json.loads(shown) == value
    assert shown.isprintable()
    page.browser.find_element(By.XPATH, "//button[. = 'Copy JSON']").click()
    field = page.browser.find_element(By.NAME, "match")
    field.send_keys(Keys.CONTROL, "v")
    assert field.get_property("value") == shown


def test_only_json_loses_the_escapes_of_a_value(client, page):
    client.rpush("mixed", r'{"a":"\n"}', r'{"a":"\n"', b'["\xff"]')
    page.open_key("mixed")
    assert [row["Value"] for row in page.rows()] == [r'{"a":"\n"}', r'{"a":"\\n"', r'["\xff"]']


def test_long_element_is_read_in_full(client, page):
    element = "".join(f"é{number}," for number in range(4000))
    client.hset("long", mapping={"a": "short", "b": element})
    page.open_key("long")
    page.browser.find_element(By.LINK_TEXT, "Show all").click()
    page.wait_for("From byte 0.")
    start = page.text(".string-value")
    page.browser.find_element(By.LINK_TEXT, "Next page").click()
    page.wait_for(f"From byte {len(start.encode()):,}.")
    assert start + page.text(".string-value") == element
    client.hset("long", "b", "x" + element)
    page.browser.find_element(By.LINK_TEXT, "First page").click()
    page.wait_for("the element has changed or moved")


def test_next_page_keeps_the_keyboards_focus(client, page):
    client.rpush("queue", *[f"job-{number}." for number in range(250)])
    page.open_key("queue")
    page.browser.find_element(By.LINK_TEXT, "Next page").send_keys(Keys.ENTER)
    page.wait_for("job-100.")
    assert page.text(":focus") == "Next page"
    ActionChains(page.browser).send_keys(Keys.ENTER).perform()
    page.wait_for("job-249.")
    assert page.text(":focus") == "First page"


@pytest.mark.parametrize(("silent_s", "unavailable_ms"), [(600, 0), (0, 600_000)])
def test_verified_time_does_not_grow_while_the_probe_is_locked_out(cluster, page, silent_s, unavailable_ms):
    now_s = int(time.time())
    report_verdict(cluster, since_s=now_s - 720, at_s=now_s - silent_s, unavailable_ms=unavailable_ms)
    page.open("keyspaces")
    page.wait_for("verified for 2 minutes")


def test_events_show_a_frozen_follower_and_an_alert_with_their_ends(cluster, page):
    def times(text):
        return [row["Time"] for row in page.rows() if row["Event"].startswith(text)]

    leader = cluster.wait_leader()
    follower = cluster.node(leader.number % 3 + 1)
    page.browser.get("about:blank")  # Nobody needs to be watching.
    report_verdict(cluster, holds=False, history="file")
    follower.pause()
    try:
        with leader.client(20.0) as client:
            for event in (b'"peer silent"', b'"promise-broken'):
                until(f"the event {event}", lambda: event in client.execute_command("COMITY.EVENTS"))  # noqa: B023
    finally:
        follower.resume()
    report_verdict(cluster)
    page.open("events", node=leader.number)
    page.wait_for("Alert resolved: promise-broken")
    node = f"node {follower.number}"
    assert (
        times(f"A connected peer has stopped answering: {node}")[0]
        <= times(f"A silent peer answers again: {node}")[0]
    )
    assert times("Alert fired: promise-broken")[0] <= times("Alert resolved: promise-broken")[0]
