"""The dashboard's actions in a real browser: each says what became of it, also if a node hangs."""

import base64
import json
from contextlib import contextmanager

import pytest
from selenium.webdriver import ActionChains, Keys
from selenium.webdriver.common.by import By
from tests.support.browsers import REQUIRES_BROWSER, running
from tests.support.dashboard_page import DashboardPage
from tests.support.waiting import until

from comity.chaos.cluster import Cluster

pytestmark = [*REQUIRES_BROWSER, pytest.mark.slow]

USERS = {
    "operator": "+comity.cluster +keyspace ~*",
    "owner": "+comity.cluster +keyspace ~orders:*",
    "mover": "+comity.cluster +keyspace|lead",
    "support": "+comity.cluster +@read +select %R~orders:*",
}
WATCH_REQUESTS = """
const [original, state] = [fetch, document.getElementById("state")];
window.posts = 0;
window.fetch = (url, options) => {
  window.posts += options?.method === "POST";
  const answer = original(url, options);
  answer.catch(() => (window.hasFailed = true));
  return answer;
};
new MutationObserver(() => {
  window.warnedBeforeFailure ||= state.textContent.startsWith("Cannot reach") && !window.hasFailed;
}).observe(state, { characterData: true, childList: true, subtree: true });
"""


@pytest.fixture(scope="module")
def cluster():
    with Cluster(3) as cluster:
        cluster.start()
        for name in ("orders", "carts"):
            cluster.change("KEYSPACE", "CREATE", name)
        with cluster.node(1).client(30.0) as client:
            for name, rules in USERS.items():
                client.execute_command("ACL", "SETUSER", name, "on", ">pw", *rules.split())
        yield cluster


@pytest.fixture(scope="module")
def browser(tmp_path_factory):
    with running(tmp_path_factory.mktemp("profile")) as driver:
        yield driver


@pytest.fixture
def page(browser):
    page = DashboardPage(browser)
    yield page
    assert page.leave() == []


def log_in(page, cluster, user):
    """Open the Keyspaces view of node 1. `default` is open, so the browser sends credentials unasked."""
    credentials = base64.b64encode(f"{user}:pw".encode()).decode()
    headers = {"Authorization": f"Basic {credentials}"} if user else {}
    page.browser.execute_cdp_cmd("Network.enable", {})
    page.browser.execute_cdp_cmd("Network.setExtraHTTPHeaders", {"headers": headers})
    page.open(f"http://{cluster.node(1).endpoint.admin_address}/#keyspaces")
    page.wait_for(f"Logged in as {user}." if user else "Read-only")
    page.browser.execute_script(WATCH_REQUESTS)


def row(keyspace):
    return f"(//*[@id = 'view']//table)[1]//tr[th = '{keyspace}']"


def fill_in(page, button, keyspace, text):
    page.click(button, row(keyspace))
    page.browser.find_element(By.NAME, "value").send_keys(text)


def call(cluster, *words, node=1):
    with cluster.node(node).client(30.0) as client:
        return client.execute_command(*words)


def keyspaces(cluster):
    return {each["name"] for each in json.loads(call(cluster, "COMITY.CLUSTER"))["keyspaces"]}


def leader_of(cluster, keyspace):
    return json.loads(call(cluster, "KEYSPACE", "INFO", keyspace))["here"].get("leader")


@contextmanager
def frozen(cluster, node):
    cluster.node(node).pause()
    try:
        yield
    finally:
        cluster.node(node).resume()
        cluster.settle()


@pytest.mark.parametrize(
    ("user", "on_orders", "on_carts"),
    [
        ("owner", ["Reshard", "Transfer leader", "Drop"], ["Reshard", "Transfer leader"]),
        ("mover", ["Transfer leader"], ["Transfer leader"]),
        ("support", [], []),
        ("", [], []),
    ],
)
def test_user_is_offered_only_the_permitted_actions(cluster, page, user, on_orders, on_carts):
    log_in(page, cluster, user)
    assert page.browser.find_elements(By.XPATH, row("orders"))
    assert (page.buttons(row("orders")), page.buttons(row("carts"))) == (on_orders, on_carts)
    page.click("orders", row("orders"))
    page.wait_for("Keyspace orders")
    assert page.buttons("//*[@id = 'view']") == on_orders


def test_action_that_is_not_offered_is_refused_too(cluster, page):
    log_in(page, cluster, "support")
    script = """
    const options = { method: "POST", headers: { "Content-Type": "application/json" }, body: arguments[0] };
    return fetch("/keyspaces", options).then((response) => response.json());
    """
    answer = page.browser.execute_script(script, json.dumps({"words": ["DROP", "orders", "DELETE"]}))
    assert answer["error"].startswith("NOPERM")
    assert "orders" in keyspaces(cluster)


def test_transfer_to_a_frozen_node_is_pending_until_it_leads(cluster, page):
    cluster.change("KEYSPACE", "LEAD", "orders", 1)
    until("node 1 leads", lambda: leader_of(cluster, "orders") == 1)
    log_in(page, cluster, "operator")  # It has the permissions that the manual names, and no others.
    with frozen(cluster, 2):
        page.wait_for("node 2 unreachable")
        fill_in(page, "Transfer leader", "orders", "2\n")
        page.wait_for("to node 2: Pending. Node 2 is unreachable", "#notices")
        assert leader_of(cluster, "orders") != 2
    page.wait_for("Transfer leadership of orders to node 2: Done.", "#notices")
    until("node 2 leads", lambda: leader_of(cluster, "orders") == 2)


def test_drop_on_a_frozen_node_is_sent_once_and_unknown_until_the_node_answers(cluster, page):
    cluster.change("KEYSPACE", "CREATE", "old")
    log_in(page, cluster, "operator")
    fill_in(page, "Drop", "old", "old")
    with frozen(cluster, 1):
        confirm = page.browser.find_element(By.XPATH, "//button[. = 'Confirm']")
        ActionChains(page.browser).double_click(confirm).send_keys(Keys.ENTER).perform()
        page.wait_for("Waiting for the node", "dialog")
        assert not confirm.is_enabled()
        page.click("Stop waiting")
        page.wait_for("Drop old: The outcome is unknown", "#notices")
        fill_in(page, "Drop", "old", "old\n")
        page.wait_for("has not answered your previous request", "dialog")
        page.click("Cancel")
        assert page.browser.execute_script("return posts") == 1
        page.wait_for("Cannot reach this node: it does not answer", "#state")
        assert page.browser.execute_script("return warnedBeforeFailure"), "it waited for a poll's timeout"
    # A node that has just woken up may refuse the change. Either way, the notice must tell the truth.
    until("the answer arrives", lambda: "already sent" not in page.text("#notices"))
    if "Done." in (notice := page.text("#notices")):
        until("the keyspace is dropped", lambda: "old" not in keyspaces(cluster))
    elif "unknown" not in notice:
        assert ("Failed" in notice, "old" in keyspaces(cluster)) == (True, True)
    page.click("Dismiss")
    assert page.text("#notices") == ""
    until("the page recovers", lambda: "Cannot reach" not in page.text("#state"))


def test_drop_over_a_cut_network_is_unknown_and_can_be_repeated(cluster, page):
    cluster.change("KEYSPACE", "CREATE", "spare")
    log_in(page, cluster, "operator")
    fill_in(page, "Drop", "spare", "spar\n")
    page.wait_for("The name does not match", "dialog")
    page.browser.set_network_conditions(offline=True, latency=0, throughput=-1)
    try:
        page.browser.find_element(By.NAME, "value").send_keys("e\n")
        page.wait_for("Drop spare: The outcome is unknown, because no answer came", "#notices")
    finally:
        page.browser.delete_network_conditions()
    fill_in(page, "Drop", "spare", "spare\n")
    page.wait_for("Drop spare: Done.", "#notices")
    until("the keyspace is dropped", lambda: "spare" not in keyspaces(cluster))


def test_reshard_names_the_limit_and_its_shards_have_the_numbers_of_events(cluster, page):
    log_in(page, cluster, "operator")
    fill_in(page, "Reshard", "carts", "100000\n")
    page.wait_for("it must be a number of at most 1024", "dialog")
    field = page.browser.find_element(By.NAME, "value")
    field.clear()
    field.send_keys("2\n")
    page.wait_for("Reshard carts to 2: Done.", "#notices")
    cells = page.browser.find_elements(By.XPATH, "//tr[th = 'carts']/td[@data-label = 'Shard']")
    numbers = {each.text for each in cells}
    assert len(numbers) == 2
    page.click("Events", "//nav")
    page.click("Show routine events")
    for number in numbers:
        # Events of several shards can share a row, which names only the first.
        search = page.browser.find_element(By.CSS_SELECTOR, ".filters input")
        search.send_keys(Keys.CONTROL, "a")
        search.send_keys(f"carts (shard {number})")
        page.wait_for(f"keyspace carts (shard {number})", "#view")
    cluster.settle()
