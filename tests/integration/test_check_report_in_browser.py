"""The report of `comity check --html` in a real browser."""

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from selenium import webdriver
from selenium.webdriver.common.action_chains import ActionChains
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys
from selenium.webdriver.support.ui import WebDriverWait
from tests.support.browsers import REQUIRES_BROWSER, running
from tests.support.tiers import soak_except

from comity.checkers import Event, EventType, History, analyse, freeze
from comity.checkers.report.html import page

pytestmark = [*REQUIRES_BROWSER, pytest.mark.slow, pytest.mark.no_processes]


@pytest.fixture(scope="module")
def chromium(tmp_path_factory: pytest.TempPathFactory) -> Iterator[webdriver.Chrome]:
    with running(tmp_path_factory.mktemp("profile")) as driver:
        yield driver


@pytest.fixture
def browser(chromium: webdriver.Chrome) -> Iterator[webdriver.Chrome]:
    """Yield the browser, and assert afterwards that the page logged nothing and fetched no resources."""
    chromium.get_log("browser")  # type: ignore[no-untyped-call]
    move_pointer(chromium, 0, 0)  # A timeline that scrolls away under the pointer hides its tooltip.
    yield chromium
    assert chromium.get_log("browser") == []  # type: ignore[no-untyped-call]
    assert chromium.execute_script("return performance.getEntriesByType('resource').length") == 0


Opener = Callable[..., Any]


@pytest.fixture
def open_report(browser: webdriver.Chrome, tmp_path: Path) -> Opener:
    """Return a function that checks a history, opens its report and returns the analysis."""

    def opening(history: History, data_type: str, name: str = "history.jsonl", **options: Any) -> Any:
        analysis = analyse(history, data_type, **options)
        path = tmp_path / "page.html"
        path.write_text(page(name, history, analysis), encoding="utf-8")
        browser.get(path.as_uri())
        return analysis

    return opening


def history(*lines: str) -> History:
    """Build a history from lines of the form "process type f key value", where "-" stands for None."""
    events = []
    for line in lines:
        process, kind, f, key, value = line.split(None, 4)
        parsed = None if value == "-" else freeze(json.loads(value))
        events.append(Event(int(process), EventType(kind), f, None if key == "-" else key, parsed))
    return History.of(events)


STALE = history(
    "0 invoke write x 1",
    "0 ok write x 1",
    "1 invoke write x 2",
    "1 ok write x 2",
    "2 invoke read x -",
    "2 ok read x 1",
    "3 invoke write x 3",
    "3 info write x 3",
)
G_SINGLE = history(
    '0 invoke txn - [["append","x",1],["append","y",1]]',
    '1 invoke txn - [["r","x",null],["r","y",null],["append","z",9]]',
    '0 ok txn - [["append","x",1],["append","y",1]]',
    '1 ok txn - [["r","x",[]],["r","y",[1]],["append","z",9]]',
)


def wait_for_render(browser: webdriver.Chrome) -> None:
    """Wait until pending rendering has finished."""
    browser.execute_async_script(
        "const done=arguments[0];requestAnimationFrame(()=>requestAnimationFrame(done))"
    )


def move_pointer(browser: webdriver.Chrome, x: int, y: int) -> None:
    actions = ActionChains(browser, duration=0)
    actions.w3c_actions.pointer_action.move_to_location(x, y)  # type: ignore[no-untyped-call]
    actions.perform()


def hover(browser: webdriver.Chrome, operation: int) -> str:
    """Hover over an operation in the timeline and return its tooltip text."""
    view = browser.find_element(By.ID, "view")
    browser.execute_script("arguments[0].scrollIntoView({block:'center'})", view)
    wait_for_render(browser)
    place = browser.execute_script("return comityPage.placeOf(arguments[0])", operation)
    move_pointer(browser, round(place["x"]), round(place["y"]))
    return tip(browser, operation)


def tip(browser: webdriver.Chrome, operation: int) -> str:
    shown = browser.find_element(By.ID, "tip")
    WebDriverWait(browser, 20).until(
        lambda _: shown.is_displayed() and shown.get_attribute("data-operation") == str(operation)
    )
    return shown.text


def text_of(browser: webdriver.Chrome, identity: str) -> str:
    return browser.find_element(By.ID, identity).text


def boxes(browser: webdriver.Chrome, selector: str) -> list[dict[str, float]]:
    found: list[dict[str, float]] = browser.execute_script(
        "return [...document.querySelectorAll(arguments[0])].map(e=>{const b=e.getBoundingClientRect();"
        "return {left:b.left,right:b.right,top:b.top,bottom:b.bottom}})",
        selector,
    )
    return found


def overlapping(found: list[dict[str, float]]) -> list[tuple[int, int]]:
    return [
        (i, j)
        for i, a in enumerate(found)
        for j, b in enumerate(found[:i])
        if a["left"] < b["right"]
        and b["left"] < a["right"]
        and a["top"] < b["bottom"]
        and b["top"] < a["bottom"]
    ]


def test_report_shows_verdict_and_status_of_every_model(
    open_report: Opener, browser: webdriver.Chrome
) -> None:
    analysis = open_report(STALE, "register", "stale.jsonl")
    assert text_of(browser, "verdict") == "Sequential, but not linearizable"
    assert browser.find_element(By.ID, "verdict").get_attribute("data-status") == "violation"
    assert text_of(browser, "file") == "stale.jsonl"
    drawn = {
        node.get_attribute("data-model"): node.get_attribute("data-status")
        for node in browser.find_elements(By.CSS_SELECTOR, "[data-model]")
    }
    assert drawn == {model: status.value for model, status in analysis.models.items()}


def test_tooltip_describes_operation_and_its_linearization_position(
    open_report: Opener, browser: webdriver.Chrome
) -> None:
    open_report(STALE, "register")
    assert "position 1 in the longest valid order" in hover(browser, 0)
    text_value = hover(browser, 2)
    assert text_value.startswith("#2 · process 2 · ok\nread x → 1\n")
    assert "cannot come next" in text_value
    assert "unknown outcome: may take effect later" in hover(browser, 3)


def test_clicking_finding_shows_its_diagram(open_report: Opener, browser: webdriver.Chrome) -> None:
    open_report(G_SINGLE, "list-append")
    findings = {
        button.find_element(By.TAG_NAME, "b").text: button
        for button in browser.find_elements(By.CSS_SELECTOR, ".verdict")
    }
    assert {"G-single", "fractured-read"} <= set(findings)
    findings["fractured-read"].click()
    assert "on" in (findings["fractured-read"].get_attribute("class") or "").split()
    assert text_of(browser, "explanation").startswith("fractured-read")
    assert browser.find_elements(By.CSS_SELECTOR, ".why") == []
    findings["G-single"].click()
    assert text_of(browser, "explanation").startswith("G-single")
    labels = [label.text for label in browser.find_elements(By.CSS_SELECTOR, ".why")]
    assert sorted(label.split(". ")[1] for label in labels) == ["rw x", "wr y"]


def test_cycle_diagram_lists_micro_operations_of_each_transaction(
    open_report: Opener, browser: webdriver.Chrome
) -> None:
    open_report(G_SINGLE, "list-append")
    cards = {
        card.get_attribute("data-operation"): [line.text for line in card.find_elements(By.TAG_NAME, "code")]
        for card in browser.find_elements(By.CSS_SELECTOR, ".card")
    }
    assert cards == {"0": ["append x 1", "append y 1"], "1": ["r x []", "r y [1]", "append z 9"]}
    clipped = (
        "return [...document.querySelectorAll('.card code')].filter(e=>e.scrollWidth>e.clientWidth).length"
    )
    assert browser.execute_script(clipped) == 0
    assert overlapping(boxes(browser, ".card, .why")) == []
    assert "before T0" in hover(browser, 1)


@pytest.mark.parametrize(("chosen", "data_type"), [(STALE, "register"), (G_SINGLE, "list-append")])
def test_lattice_models_do_not_overlap(
    open_report: Opener, browser: webdriver.Chrome, chosen: History, data_type: str
) -> None:
    open_report(chosen, data_type)
    assert len(boxes(browser, "[data-model]")) in {10, 13}
    assert overlapping(boxes(browser, "[data-model]")) == []


def many_broken_keys(keys: int = 12) -> History:
    """Return a history of appends in which the last read of each key misses the final append."""
    events = []
    for key in (f"a key with a long name, number {number}" for number in range(keys)):
        parts = [f"{key[-2:]} part {number};" for number in range(5)]
        steps: list[tuple[str, str | None, str]] = [("append", part, part) for part in parts]
        steps += [("get", None, "".join(parts)), ("get", None, "".join(parts[:-1]))]
        for place, (f, argument, text_value) in enumerate(steps):
            events.append(Event(f"client {place % 3}", EventType.INVOKE, f, key, argument))
            events.append(Event(f"client {place % 3}", EventType.OK, f, key, text_value))
    return History.of(events)


FIND_CLIPPED = """
const cut=[],say=(what,e)=>cut.push(what+': '+(e.id||e.className||e.tagName)+' '+e.textContent.slice(0,60));
if(document.documentElement.scrollWidth>innerWidth)cut.push('the page is wider than the window');
for(const e of document.querySelectorAll('main *')){
 const over=e.scrollWidth>e.clientWidth+1||e.scrollHeight>e.clientHeight+1;
 if(over&&getComputedStyle(e).overflow!=='visible')say('scrolls or is cut',e)}
for(const model of document.querySelectorAll('[data-model]')){
 const box=model.querySelector('rect').getBoundingClientRect();
 for(const text of model.querySelectorAll('text')){
  const t=text.getBoundingClientRect();
  if(t.left<box.left||t.right>box.right||t.top<box.top-1||t.bottom>box.bottom+1)say('outside its box',model)}}
return cut"""
"""A script that lists the page elements that are clipped or overflow."""

FIND_LABELS = """
const done=arguments[0],view=document.getElementById('view'),context=CanvasRenderingContext2D.prototype;
const told=[],clips=[],real={};
let clip=[0,view.clientWidth],box=clip;
const watch=(name,seen)=>{real[name]=context[name];context[name]=function(...given){
 if(this.canvas===view)seen.apply(this,given);return real[name].apply(this,given)}};
watch('rect',(x,y,w)=>{box=[x,x+w]});
watch('clip',()=>{clip=[Math.max(clip[0],box[0]),Math.min(clip[1],box[1])]});
watch('save',()=>clips.push(clip));
watch('restore',()=>{clip=clips.pop()});
watch('fillText',function(text,x,y,most){
 told.push([String(text),x,x+Math.min(this.measureText(text).width,most??1e9),...clip])});
view.focus();
view.dispatchEvent(new KeyboardEvent('keydown',{key:'w'}));
requestAnimationFrame(()=>requestAnimationFrame(()=>{Object.assign(context,real);done(told)}))"""
"""A script that lists each timeline label with its horizontal extent and its clipping range."""


@pytest.fixture
def resized(browser: webdriver.Chrome) -> Iterator[Callable[[int], None]]:
    """Yield a function that sets the viewport width, even below the browser's minimum window width."""

    def resize(width: int) -> None:
        size = {"width": width, "height": 900, "deviceScaleFactor": 1, "mobile": False}
        browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", size)

    yield resize
    browser.execute_cdp_cmd("Emulation.clearDeviceMetricsOverride", {})


@pytest.mark.parametrize("width", soak_except([390, 800, 1280, 1700], 390, 1280))
@pytest.mark.parametrize(
    ("chosen", "data_type"), [(STALE, "register"), (G_SINGLE, "list-append"), (many_broken_keys(), "kv")]
)
def test_no_label_is_cut_off_at_any_width(
    open_report: Opener,
    browser: webdriver.Chrome,
    resized: Callable[[int], None],
    width: int,
    chosen: History,
    data_type: str,
) -> None:
    resized(width)
    open_report(chosen, data_type)
    assert browser.execute_script(FIND_CLIPPED) == []
    assert overlapping(boxes(browser, "[data-model]")) == []
    assert overlapping(boxes(browser, ".card, .why")) == []
    drawn = browser.execute_async_script(FIND_LABELS)
    assert drawn
    assert [text for text, left, right, first, last in drawn if left < first or right > last + 1] == []


def test_show_more_reveals_all_findings(open_report: Opener, browser: webdriver.Chrome) -> None:
    open_report(many_broken_keys(), "kv")
    findings = browser.find_elements(By.CSS_SELECTOR, ".verdict")
    assert len(findings) > 10
    assert not findings[-1].is_displayed()
    others = browser.find_element(By.ID, "others")
    assert others.text == f"show {len(findings) - 6} more"
    others.click()
    assert all(finding.is_displayed() for finding in findings)
    assert not others.is_displayed()
    assert browser.execute_script(FIND_CLIPPED) == []


def test_keyboard_steps_through_witness_and_zooms(open_report: Opener, browser: webdriver.Chrome) -> None:
    open_report(STALE, "register")
    view = browser.find_element(By.ID, "view")
    view.send_keys("n")
    assert "write x 1" in tip(browser, 0)
    view.send_keys("n")
    assert "write x 2" in tip(browser, 1)
    view.send_keys("p")
    assert "write x 1" in tip(browser, 0)
    place = "const p=comityPage;return p.placeOf(2).x-p.placeOf(0).x"
    before = browser.execute_script(place)
    view.send_keys("+", Keys.ARROW_RIGHT)
    assert browser.execute_script(place) > before
    view.send_keys("0")
    assert not browser.find_element(By.ID, "tip").is_displayed()


def test_theme_button_toggles_dark_mode(open_report: Opener, browser: webdriver.Chrome) -> None:
    open_report(STALE, "register")
    colour = "return getComputedStyle(document.body).backgroundColor"
    light = browser.execute_script(colour)
    browser.find_element(By.ID, "theme").click()
    assert browser.execute_script(colour) != light
    browser.find_element(By.ID, "theme").click()
    assert browser.execute_script(colour) == light


@pytest.mark.parametrize(
    "hostile",
    [
        "</script><script>window.broken=1</script>",
        """"'`<img src=x onerror=window.broken=1>${1}\\""",
        "\u2028\u2029 ]]> <!-- &lt;",
    ],
)
def test_values_cannot_inject_html_or_scripts(
    open_report: Opener, browser: webdriver.Chrome, hostile: str
) -> None:
    other = hostile + "2"
    lines = [(0, "write", hostile), (1, "write", other), (2, "read", hostile)]
    events = []
    for process, f, value in lines:
        argument = value if f == "write" else None
        events.append(Event(process, EventType.INVOKE, f, hostile, argument))
        events.append(Event(process, EventType.OK, f, hostile, value))
    open_report(History.of(events), "register", hostile)
    assert browser.find_element(By.ID, "file").get_attribute("textContent") == hostile
    assert "read" in hover(browser, 2)
    text_value = browser.find_element(By.CSS_SELECTOR, "#tip code").get_attribute("textContent")
    assert text_value is not None
    quoted = json.dumps(hostile, ensure_ascii=False) if any(c.isspace() for c in hostile) else hostile
    assert text_value == f"read {quoted} → {quoted}"
    assert browser.execute_script("return window.broken===undefined")
    assert browser.execute_script("return document.images.length") == 0


def test_empty_and_valid_histories_render(open_report: Opener, browser: webdriver.Chrome) -> None:
    open_report(History.of([]), "register")
    assert text_of(browser, "verdict") == "Nothing was tested: no operation could have failed"
    open_report(
        history("0 invoke write x 1", "0 ok write x 1", "0 invoke read x -", "0 ok read x 1"), "register"
    )
    assert text_of(browser, "verdict") == "Linearizable"
    assert not browser.find_element(By.ID, "findings").is_displayed()


def long_history(operations: int) -> History:
    """Return a sequential history of eight processes, with 1,000 operations per key and one stale read past
    the middle.
    """
    events = []
    stale = operations * 3 // 5 + 501
    for n in range(operations):
        process, f, key = n % 8, "read" if n % 2 else "write", f"k{n // 1000}"
        value = n - 1 if n % 2 else n
        events.append(Event(process, EventType.INVOKE, f, key, None if n % 2 else value))
        events.append(Event(process, EventType.OK, f, key, value - 2 if n == stale else value))
    return History.of(events)


def test_large_history_renders_without_drawing_every_operation(
    open_report: Opener, browser: webdriver.Chrome
) -> None:
    operations = 100_000
    open_report(long_history(operations), "register", models=["linearizable"])
    assert text_of(browser, "verdict") == "Not linearizable"
    assert "cannot come next" in hover(browser, 60_501)
    browser.execute_script(
        "window.strokes=0;const p=CanvasRenderingContext2D.prototype;"
        "for(const f of ['fillRect','rect','roundRect','fillText']){const g=p[f];"
        "p[f]=function(...a){strokes++;return g.apply(this,a)}}"
    )
    view = browser.find_element(By.ID, "view")
    view.send_keys("0")
    wait_for_render(browser)
    drawn = browser.execute_script("return strokes")
    assert 100 < drawn < operations / 4
    view.send_keys("w")
    wait_for_render(browser)
    assert "process 5" in hover(browser, 60_501)
    move_pointer(browser, 0, 0)
    find = browser.find_element(By.ID, "find")
    find.send_keys("write k77 77770")
    wait_for_render(browser)
    assert text_of(browser, "count") == "1 operation found"
    find.send_keys(Keys.ENTER)
    assert "write k77 77770" in tip(browser, 77_770)
