"""The dashboard in a real browser, against real nodes."""

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import datetime, timedelta
from functools import partial
from typing import Any
from urllib.parse import quote

import pytest
from selenium import webdriver
from selenium.webdriver.common.by import By
from selenium.webdriver.support.ui import WebDriverWait
from tests.support.browsers import REQUIRES_BROWSER, running
from tests.support.tiers import soak_except

from comity.chaos.cluster import Cluster
from comity.node.clients.own_traffic import _TOOL_COMMANDS
from comity.server.admin.dashboard.pages import PREFIX
from comity.store.command_table import INTERNAL, TABLE

pytestmark = [*REQUIRES_BROWSER, pytest.mark.slow, pytest.mark.stable_leader]

TIMEOUT_S = 45.0
"""After a slow response, the page pauses for up to 10 s. An alert stays on it for 30 s."""
VIEWS = {
    "overview": "WAL fsync p99",
    "nodes": "Peer address",
    "nodes/2": "Admin address",
    "keyspaces": "linearizable",
    "keyspaces/default": "Events in this range",
    "commands": "set",
    "events": "Connected to a quorum",
}
LOW_CONTRAST_TEXTS = """
const channels = (colour) => colour.match(/[\\d.]+/g).map(Number);
const linear = (value) => (value <= 10 ? value / 3294.6 : ((value / 255 + 0.055) / 1.055) ** 2.4);
const luminance = ([r, g, b]) => 0.2126 * linear(r) + 0.7152 * linear(g) + 0.0722 * linear(b) + 0.05;
const ground = (element) => {
  const colour = channels(getComputedStyle(element).backgroundColor);
  return colour[3] === 0 ? ground(element.parentElement) : colour;
};
return [...document.querySelectorAll("body *")]
  .filter((each) => each.checkVisibility() && [...each.childNodes].some((child) => child.data?.trim()))
  .filter((each) => {
    const ratio = luminance(channels(getComputedStyle(each).color)) / luminance(ground(each));
    return Math.max(ratio, 1 / ratio) < 4.5;
  })
  .map((each) => each.textContent);
"""
"""A script that returns the texts with less contrast than the 4.5:1 of WCAG level AA."""
MISPLACED_TEXTS = """
const all = (selector) => [...document.querySelectorAll(selector)];
const isBelow = (each, other) => each.getBoundingClientRect().top >= other.getBoundingClientRect().bottom;
return [
  ...all("header > *, .tiles > *").filter((each) => isBelow(each, each.parentElement.firstElementChild)),
  ...all(".wide").filter((each) => each.scrollWidth > each.clientWidth),
  ...all("tbody tr > :not(.prose) > span:not(:has(div))").filter((each) => each.offsetHeight > 30),
].map((each) => each.textContent);
"""
"""A script that returns the texts of tiles in a second row, of tables that scroll, and of cells that wrap."""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(3) as cluster:
        cluster.start()
        with cluster.node(1).client(5.0) as client:
            # On a loaded machine, this alert would take the place of "Healthy: 3 of 3 nodes ready".
            client.config_set("comity-alerts-off", "slow-disk")
        yield cluster


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[webdriver.Chrome]:
    with running(tmp_path_factory.mktemp("profile")) as driver:
        yield driver


def wait_for_text(
    browser: webdriver.Chrome,
    text: str,
    meanwhile: Callable[[], object] = lambda: None,
) -> None:
    """Wait until the page contains `text`, calling `meanwhile` before each poll."""
    WebDriverWait(browser, TIMEOUT_S, 0.2).until(
        lambda driver: (meanwhile(), text in driver.find_element(By.TAG_NAME, "body").text)[1],
        f"not on the page: {text!r}",
    )


def visit(browser: webdriver.Chrome, url: str) -> None:
    """Open a view, and wait until it has replaced the previous one."""
    browser.get(url)
    name = url.partition("#")[2].partition("/")[0]
    WebDriverWait(browser, TIMEOUT_S, 0.05).until(
        lambda driver: driver.find_elements(By.CSS_SELECTOR, f"#view[data-name={name}]"), f"no view: {name}"
    )


def evaluate(cluster: Cluster, browser: webdriver.Chrome, module: str, expression: str, data: object) -> Any:
    """Return the value of a JavaScript expression, in which `module` is one of the dashboard's modules."""
    browser.get(f"http://{cluster.node(1).endpoint.admin_address}/")
    script = f"const [path, data] = arguments; return import(path).then((module) => {expression});"
    return browser.execute_script(script, PREFIX + module, data)


def test_every_view_renders_and_refreshes_without_console_errors(
    cluster: Cluster, browser: webdriver.Chrome
) -> None:
    address = cluster.node(1).endpoint.admin_address
    for view, word in VIEWS.items():
        with cluster.node(1).client(5.0) as client:
            visit(browser, f"http://{address}/#{view}")
            browser.refresh()
            wait_for_text(browser, "Healthy: 3 of 3 nodes ready")
            wait_for_text(browser, word, meanwhile=partial(client.set, "key", "value"))
    assert browser.get_log("browser") == []  # type: ignore[no-untyped-call]


@pytest.mark.parametrize("theme", ["light", "dark"])
def test_views_are_legible_on_a_narrow_screen(
    cluster: Cluster, browser: webdriver.Chrome, theme: str
) -> None:
    metrics = {"width": 400, "height": 800, "deviceScaleFactor": 1, "mobile": False}
    browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", metrics)
    try:
        for view in VIEWS:
            visit(browser, f"http://{cluster.node(1).endpoint.admin_address}/#{view}")
            browser.execute_script(f"document.documentElement.dataset.theme = '{theme}'")
            wait_for_text(browser, "Served by node 1")
            assert browser.execute_script("return document.documentElement.scrollWidth") <= 400, view
            assert browser.execute_script(LOW_CONTRAST_TEXTS) == [], view
            active = browser.find_element(By.CSS_SELECTOR, "nav [aria-current]")
            assert active.text.lower() == view.partition("/")[0]
    finally:
        browser.execute_cdp_cmd("Emulation.clearDeviceMetricsOverride", {})


@pytest.mark.parametrize("width", soak_except([900, 1280], 900))
def test_tiles_share_a_row_and_tables_fit(cluster: Cluster, browser: webdriver.Chrome, width: int) -> None:
    metrics = {"width": width, "height": 800, "deviceScaleFactor": 1, "mobile": False}
    browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", metrics)
    try:
        for view in VIEWS:
            visit(browser, f"http://{cluster.node(1).endpoint.admin_address}/#{view}")
            wait_for_text(browser, "Healthy: 3 of 3 nodes ready")
            assert browser.execute_script(MISPLACED_TEXTS) == [], view
    finally:
        browser.execute_cdp_cmd("Emulation.clearDeviceMetricsOverride", {})


def test_long_names_do_not_widen_tables(cluster: Cluster, browser: webdriver.Chrome) -> None:
    name = "w" * 60
    keyspace = {"name": name, "partition": "range", "shards": [{}, {}]}
    shard = {"keyspace": keyspace, "start": name * 3, "copies": [], "live": 3, "replicas": 3}
    drawn = "module.shardTable([data], { groupRate: () => 0, format: String })"
    evaluate(cluster, browser, "shards.js", f"document.querySelector('main').append(...{drawn})", shard)
    assert browser.execute_script(MISPLACED_TEXTS) == []
    assert browser.find_elements(By.CSS_SELECTOR, f"[title={name}]")


def test_shards_have_no_traffic_while_no_client_sends_commands(
    cluster: Cluster, browser: webdriver.Chrome
) -> None:
    rates = (
        "Object.assign(new module.Rates(), { nodes: new Map([[1, { rate, groups: new Map([[0, 2]]) }]]) })"
    )
    assert evaluate(cluster, browser, "figures.js", f"data.map((rate) => {rates}.groupRate(0))", [0, 5]) == [
        0,
        2,
    ]


def test_events_are_grouped_and_routine_ones_shown_on_request(
    cluster: Cluster, browser: webdriver.Chrome
) -> None:
    markup = "<img src=x onerror=alert(3)>"
    with cluster.node(1).client(5.0) as client:
        client.eval("for _ = 1, 3 do redis.log(redis.LOG_WARNING, ARGV[1]) end", 0, markup)
    visit(browser, f"http://{cluster.node(1).endpoint.admin_address}/#events")
    wait_for_text(browser, "Script log message")
    assert "Raft role changed" not in browser.find_element(By.ID, "view").text
    browser.find_element(By.XPATH, "//button[. = 'Show routine events']").click()
    wait_for_text(browser, "Raft role changed")
    browser.find_element(By.CSS_SELECTOR, ".filters input").send_keys("onerror")
    (details,) = browser.find_elements(By.CSS_SELECTOR, "#view tbody button")
    details.click()
    assert browser.find_element(By.CLASS_NAME, "members").text.count(markup) == 3
    assert not browser.find_elements(By.CSS_SELECTOR, "main img")
    browser.refresh()  # Reset the filters.


def test_fired_alert_is_listed_as_a_warning(cluster: Cluster, browser: webdriver.Chrome) -> None:
    event = {"at": "0", "node": 1, "name": "alert", "level": "info", "message": "Alert fired", "fields": {}}
    rows = "module.render({ cluster: { nodes: [] }, events: [data] }).at(-1)"
    assert evaluate(cluster, browser, "events.js", f"{rows}.querySelectorAll('.warning').length", event) == 1


def test_group_of_events_ends_at_a_pause_and_has_one_kind_and_level(
    cluster: Cluster, browser: webdriver.Chrome
) -> None:
    logged = [(0, 1, "a1", "info"), (1, 2, "a1", "info"), (2, 1, "b1", "info"), (3, 1, "a1", "error")]
    logged += [(4000, 1, "a2", "info"), (8000, 3, "a2", "info"), (14_000, 1, "a1", "info")]
    events = [
        {"atMs": at_ms, "node": node, "text": text, "kind": text[0], "level": level}
        for at_ms, node, text, level in logged
    ]
    expression = "module.groupEvents(data).map((each) => [each.atMs, each.repeats, [...each.nodes]])"
    groups = evaluate(cluster, browser, "event_groups.js", expression, events)
    assert groups == [[0, 2, [1, 2, 3]], [2, 1, [1]], [3, 1, [1]], [14_000, 1, [1]]]


def test_keys_are_grouped_by_prefix_and_browsing_is_not_counted(
    cluster: Cluster, browser: webdriver.Chrome
) -> None:
    prefix = "<b>[*]\\:"
    with cluster.node(1).client(5.0) as client:
        client.mset({f"{prefix}{name}": "value" for name in ("one", "two:a", "two:b")})
    visit(browser, f"http://{cluster.node(1).endpoint.admin_address}/#keys")
    shown = prefix.replace("\\", "\\\\")
    for link, result in (
        ("…", "3 keys on this page"),
        ("two:…", "2 keys on this page"),
        ("two:a", "5 bytes"),
    ):
        wait_for_text(browser, shown + link)
        assert not browser.find_elements(By.CSS_SELECTOR, ".keys b")
        browser.find_element(By.LINK_TEXT, shown + link).click()
        wait_for_text(browser, result)
    with cluster.node(1).client(5.0) as client:
        status = json.loads(client.execute_command("COMITY.CLUSTER"))["nodes"][0]["sight"]
    assert "mset" in status["latency"]
    assert not {"scan", "type", "pttl", "strlen"} & status["latency"].keys()


def test_times_are_in_the_browsers_zone_or_in_utc(cluster: Cluster, browser: webdriver.Chrome) -> None:
    def oldest_event() -> datetime:
        script = "return [...document.querySelectorAll('time')].at(-1).textContent"
        return datetime.fromisoformat(browser.execute_script(script))

    browser.execute_cdp_cmd("Emulation.setTimezoneOverride", {"timezoneId": "Asia/Kolkata"})
    visit(browser, f"http://{cluster.node(1).endpoint.admin_address}/#events")
    wait_for_text(browser, "Healthy: 3 of 3 nodes ready")
    wait_for_text(browser, "Times are in UTC+5:30.")
    local = oldest_event()
    browser.find_element(By.ID, "zone").click()
    wait_for_text(browser, "Times are in UTC.")
    assert local - oldest_event() == timedelta(hours=5, minutes=30)


def test_trace_view_shows_spans_from_every_node(cluster: Cluster, browser: webdriver.Chrome) -> None:
    trace = "0af7651916cd43dd8448eb211c80319c"
    with cluster.node(2).client(5.0) as client, client.pipeline(transaction=False) as commands:
        commands.execute_command("COMITY.TRACE", f"00-{trace}-b7ad6b7169203331-01")
        commands.set("key", "value").execute()
    visit(browser, f"http://{cluster.node(1).endpoint.admin_address}/#traces")
    wait_for_text(browser, "SET")
    visit(browser, f"http://{cluster.node(1).endpoint.admin_address}/#traces/{trace}")
    for word in ("batch", "entry", "WAL write", "apply"):
        wait_for_text(browser, word)
    WebDriverWait(browser, TIMEOUT_S).until(
        lambda driver: len(driver.find_elements(By.CSS_SELECTOR, ".life")) == 3
    )
    assert browser.get_log("browser") == []  # type: ignore[no-untyped-call]


@contextmanager
def separate_visit(browser: webdriver.Chrome) -> Iterator[None]:
    """Begin and end on a blank page, and keep the console errors in between from other tests."""
    browser.get("about:blank")
    try:
        yield
    finally:
        browser.get("about:blank")
        browser.get_log("browser")  # type: ignore[no-untyped-call]


def test_operator_transfers_keyspace_leadership(browser: webdriver.Chrome) -> None:
    def leader() -> int:
        info = json.loads(client.execute_command("KEYSPACE", "INFO", "orders"))
        return int(info["here"].get("leader", 0))

    with Cluster(3, secure=True) as cluster, separate_visit(browser):
        cluster.start()
        with cluster.node(1).client(5.0) as client:
            cluster.change("KEYSPACE", "CREATE", "orders")
            credentials = f"{cluster.login.user}:{quote(cluster.login.password, safe='')}"
            visit(browser, f"https://{credentials}@{cluster.node(1).endpoint.admin_address}/#keyspaces")
            wait_for_text(browser, "Healthy: 3 of 3 nodes ready")  # A list of problems would move the button.
            lead = (By.XPATH, "//tr[contains(., 'orders')]//button[. = 'Transfer leader']")
            WebDriverWait(browser, TIMEOUT_S).until(lambda driver: driver.find_elements(*lead))[0].click()
            wait_for_text(browser, "Node ID:")
            successor = 2 if leader() == 3 else 3
            browser.find_element(By.NAME, "value").send_keys(str(successor))
            browser.find_element(By.XPATH, "//button[. = 'Confirm']").click()
            # A node that has just started is not eligible as leader yet.
            WebDriverWait(browser, TIMEOUT_S).until(lambda _: leader() == successor)
        dialog = browser.find_element(By.ID, "confirmation")
        WebDriverWait(browser, TIMEOUT_S).until_not(lambda _: dialog.is_displayed(), "the dialog stays open")
        browser.find_element(By.LINK_TEXT, "Overview").click()
        wait_for_text(browser, "Certificate expiry\nin ")
        wait_for_text(browser, "Drag over a chart to zoom.")
        cluster.node(1).kill()
        wait_for_text(browser, "Cannot reach this node")
        wait_for_text(browser, "Under-replicated\n–")
        states = browser.find_elements(By.CSS_SELECTOR, ".node .split span")
        assert [each.text for each in states] == ["unreachable", "unknown", "unknown"]
        shown = browser.find_element(By.ID, "view").text
        for stale in ("Leads", "ops/s", "without a leader", "no backup", "no TLS"):
            assert stale not in shown


def test_client_data_is_html_escaped(cluster: Cluster, browser: webdriver.Chrome) -> None:
    node = cluster.node(1)
    with node.client(5.0) as client:
        client.config_set("slowlog-log-slower-than", 0)
        client.set("<img src=x onerror=alert(1)>", "<script>alert(1)</script>")
        client.config_set("slowlog-log-slower-than", -1)  # Later tests share the cluster.
    visit(browser, f"http://{node.endpoint.admin_address}/#commands")
    wait_for_text(browser, "<script>alert(1)</script>")
    assert not browser.find_elements(By.CSS_SELECTOR, "main img, main script")
    with node.client(5.0) as client:
        client.slowlog_reset()


def test_key_browser_shows_markup_in_keys_and_values_as_text(
    cluster: Cluster, browser: webdriver.Chrome
) -> None:
    key, value = "<img src=x onerror=alert(1)>", "<script>alert(2)</script>"
    with cluster.node(1).client(5.0) as client:
        client.mset({key: value, "other": "value"})  # Only the search shows exactly one key.
    browser.get_log("browser")  # type: ignore[no-untyped-call]
    visit(browser, f"http://{cluster.node(2).endpoint.admin_address}/#keys")
    wait_for_text(browser, "on this page")
    browser.find_element(By.NAME, "match").send_keys("<img*\n")
    wait_for_text(browser, "1 key on this page")
    assert not browser.find_elements(By.CSS_SELECTOR, "main img, main script")
    browser.find_element(By.LINK_TEXT, key).click()
    wait_for_text(browser, value)
    assert browser.find_element(By.CSS_SELECTOR, ".keys h2").text == key
    assert not browser.find_elements(By.CSS_SELECTOR, "main img, main script")
    assert browser.get_log("browser") == []  # type: ignore[no-untyped-call]


def test_failed_commands_are_filtered_and_handshakes_hidden(
    cluster: Cluster, browser: webdriver.Chrome
) -> None:
    with cluster.node(1).client(5.0) as client, client.pipeline(transaction=False) as commands:
        commands.execute_command("CLIENT", "MAINT_NOTIFICATIONS", "ON").client_kill("nobody:1")
        commands.execute_command("GET").execute(raise_on_error=False)
    for view in ("traces", "commands"):
        visit(browser, f"http://{cluster.node(1).endpoint.admin_address}/#{view}")
        wait_for_text(browser, "Recent traces" if view == "traces" else "Failed commands")
        wait_for_text(browser, "wrong number of arguments")
        assert "MAINT_NOTIFICATIONS" not in browser.find_element(By.ID, "view").text
        browser.find_element(By.CSS_SELECTOR, ".filters input").send_keys("client ")
        shown = browser.find_element(By.ID, "view").text
        assert ("CLIENT KILL" in shown, "ERR No such client" in shown) == (True, True)
        assert "wrong number of arguments" not in shown
    browser.find_element(By.CSS_SELECTOR, ".filters button").click()
    wait_for_text(browser, "CLIENT MAINT_NOTIFICATIONS")
    browser.refresh()  # Reset the filters.


def test_only_commands_that_comity_itself_sends_are_internal(
    cluster: Cluster, browser: webdriver.Chrome
) -> None:
    names = [name.decode() for name in (*TABLE, *INTERNAL)]
    hidden = evaluate(
        cluster, browser, "page.js", "data.filter((name) => module.commandName(name) !== name)", names
    )
    assert {name.encode() for name in hidden} == {*_TOOL_COMMANDS, b"COMITY.ROUTES", *INTERNAL}


def event_texts(
    cluster: Cluster, browser: webdriver.Chrome, marker: dict[str, Any], scopes: list[dict[str, Any]]
) -> Any:
    """Return for each scope the events that it shows if node 1 has logged `marker`."""
    samples = "new Map([[1, new Map([[0, { markers: [{ at_ms: 0, count: 1, ...data.marker }] }]])]])"
    events = f"module.eventsIn({{ events: {{}} }}, {samples}, scope, [0, 1])"
    expression = f"data.scopes.map((scope) => {events}.map((event) => event.text))"
    return evaluate(cluster, browser, "samples.js", expression, {"marker": marker, "scopes": scopes})


def test_gray_failure_is_marked_only_on_the_degraded_node(
    cluster: Cluster, browser: webdriver.Chrome
) -> None:
    marker = {"name": "gray failure", "fields": {"peer": "2"}}
    assert event_texts(cluster, browser, marker, [{"node": 1}, {"node": 2}]) == [[], ["gray failure: node 2"]]


def test_repeated_event_is_marked_only_on_its_keyspaces(cluster: Cluster, browser: webdriver.Chrome) -> None:
    marker = {"name": "moved", "fields": {"keyspace": "a:2"}, "count": 2, "keyspaces": ["a", "b"]}
    shown = event_texts(cluster, browser, marker, [{"keyspace": name} for name in "abc"])
    assert shown == [["moved: keyspace a (shard 2)"], ["moved: keyspace b"], []]
    assert event_texts(cluster, browser, marker | {"keyspaces": []}, [{"keyspace": "c"}]) != [[]]


def test_rejected_trace_request_is_shown_and_not_repeated(
    cluster: Cluster, browser: webdriver.Chrome
) -> None:
    def requests(path: str) -> int:
        names = browser.execute_script(
            "return performance.getEntriesByType('resource').map((each) => each.name)"
        )
        return sum(path in name for name in names)

    visit(browser, f"http://{cluster.node(1).endpoint.admin_address}/#traces/nonsense")
    browser.refresh()
    wait_for_text(browser, "Cannot load the trace: ?id= must be a trace ID")
    polls = requests("/cluster?")
    WebDriverWait(browser, TIMEOUT_S).until(lambda _: requests("/cluster?") >= polls + 2)
    assert requests("/trace?") == 1
    browser.get_log("browser")  # type: ignore[no-untyped-call]  # Discard the logged status 400.


def test_lag_chart_has_a_value_only_if_a_leader_measured_it(
    cluster: Cluster, browser: webdriver.Chrome
) -> None:
    follower = {"leaders": 0, "lag": {}}
    samples_of_nodes_1_and_2 = [
        [{"leaders": 1, "lag": {}}, follower],
        [{"leaders": 1, "lag": {"2": 70}}, None],
        [{"leaders": 1, "lag": {}}, None],
        [None, follower],
    ]
    metric = "module.metricsFor({}).find(({ title }) => title === 'Replication lag')"
    expression = f"data.map((all) => module.valueOf({metric}, all[1], 2, all))"
    assert evaluate(cluster, browser, "samples.js", expression, samples_of_nodes_1_and_2) == [
        0,
        70,
        None,
        None,
    ]


def test_slow_commands_of_tools_are_shown_only_on_request(
    cluster: Cluster, browser: webdriver.Chrome
) -> None:
    with cluster.node(1).client(5.0) as client:
        client.config_set("slowlog-log-slower-than", 0)
        client.pipeline(transaction=False).client_setinfo("LIB-NAME", "comity-tools").get("browsed").execute()
        client.config_set("slowlog-log-slower-than", -1)
    visit(browser, f"http://{cluster.node(1).endpoint.admin_address}/#commands")
    browser.refresh()
    wait_for_text(browser, "Healthy: 3 of 3 nodes ready")
    assert "GET browsed" not in browser.find_element(By.ID, "view").text
    browser.find_element(By.CSS_SELECTOR, ".filters button").click()
    wait_for_text(browser, "GET browsed")
    browser.refresh()  # Reset the filters.


def test_dashboard_shows_killed_leader_and_its_recovery(cluster: Cluster, browser: webdriver.Chrome) -> None:
    leader = cluster.wait_leader()
    other = next(node for node in cluster.nodes if node is not leader)
    visit(browser, f"http://{other.endpoint.admin_address}/#events")
    wait_for_text(browser, "Healthy: 3 of 3 nodes ready")
    leader.kill()
    try:
        wait_for_text(browser, f"Node {leader.number}: unreachable")
        wait_for_text(browser, "Lost the connection to a peer")
        visit(browser, f"http://{other.endpoint.admin_address}/#overview")
        wait_for_text(browser, "Last seen")
        assert "Leads" not in browser.find_element(By.CSS_SELECTOR, ".node.down").text
        assert "Under-replicated\n1 of 1" in browser.find_element(By.CSS_SELECTOR, ".tiles").text
        visit(browser, f"http://{other.endpoint.admin_address}/#nodes/{leader.number}")
        wait_for_text(browser, "The charts show what it reported until then.")
        assert "Uptime" not in browser.find_element(By.ID, "view").text
    finally:
        leader.start()
        cluster.wait_ready()
    wait_for_text(browser, "Healthy: 3 of 3 nodes ready")


def test_scrub_age_and_large_idle_key_appear_after_a_scrub(
    cluster: Cluster, browser: webdriver.Chrome
) -> None:
    address = cluster.node(1).endpoint.admin_address
    visit(browser, f"http://{address}/#overview")
    wait_for_text(browser, "Healthy: 3 of 3 nodes ready")  # A scrub starts only on the connected nodes.
    with cluster.node(1).client(5.0) as client:
        client.eval("redis.call('SETRANGE', 'idle-giant', 300000, 'x')", 0)
        client.execute_command("COMITY.SCRUB", "START")
    wait_for_text(browser, "no damage found")
    visit(browser, f"http://{address}/#commands")
    wait_for_text(browser, "idle-giant")
