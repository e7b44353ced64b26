"""The SVG diagram and the interactive HTML page of a simulation, in a real browser."""

from collections.abc import Iterator
from itertools import combinations
from pathlib import Path

import pytest
from msgspec.structs import replace
from selenium import webdriver
from selenium.webdriver.common.action_chains import ActionChains
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys
from tests.support.browsers import REQUIRES_BROWSER, running
from tests.support.diagrams import ABD, BUGS, saved_case
from tests.support.tiers import soak_except

from comity.cli.simulate_files import write_diagram
from comity.simulator.diagrams.recording import record
from comity.simulator.generate import case_of

pytestmark = [*REQUIRES_BROWSER, pytest.mark.slow, pytest.mark.no_processes]
BOXES = """return [...document.querySelectorAll('text')].map(each => {
    const box = each.getBBox();
    return [each.textContent, box.x, box.x + box.width, box.y + 1, box.y + box.height - 1];
})"""


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[webdriver.Chrome]:
    with running(tmp_path_factory.mktemp("profile")) as driver:
        yield driver


@pytest.mark.parametrize("bug", soak_except([*BUGS, ""], ""))
def test_diagram_labels_do_not_overlap_or_overflow(
    bug: str, browser: webdriver.Chrome, tmp_path: Path
) -> None:
    case = saved_case(bug) if bug else case_of(1, duration_ms=1_500, per_second=15)
    browser.get(write_diagram(record(case), tmp_path / "run.svg").as_uri())
    boxes = browser.execute_script(BOXES)
    assert len(boxes) > 30
    assert all(0 <= left < right <= 1200 for _, left, right, *_ in boxes)
    for one, other in combinations(boxes, 2):
        assert one[2] <= other[1] or other[2] <= one[1] or one[4] <= other[3] or other[4] <= one[3]


def test_the_page_steps_filters_and_shows_fields(browser: webdriver.Chrome, tmp_path: Path) -> None:
    case, hostile = saved_case(ABD), "</script><img src=x>"
    case = replace(case, operations=tuple(replace(each, value=hostile) for each in case.operations))
    browser.get(write_diagram(record(case), tmp_path / "run.html", title=hostile).as_uri())

    def text_of(name: str) -> str:
        return browser.find_element(By.ID, name).text

    def names(but: str) -> set[str]:
        return {
            each.text for each in browser.find_elements(By.CSS_SELECTOR, f"text[data-part^=m]:not({but})")
        }

    assert text_of("now").endswith("nothing, which violates the consistency model")
    store = browser.find_element(By.XPATH, "//*[name()='text' and .='Store']")
    ActionChains(browser).move_to_element(store).perform()
    assert all(words in text_of("tip") for words in ("lost", "key: t:register", '"tag":[1,1,', hostile))
    ActionChains(browser).send_keys(Keys.HOME, Keys.ARROW_RIGHT).perform()
    assert text_of("now").endswith("node 1 sends Query to node 2")
    assert names(but=".coming") == {"Query"}
    assert "operations 1 0 0" in text_of("statuses")
    browser.find_element(By.NAME, "Query").click()
    assert names(but=".filtered") == {"Found", "Store"}
    browser.find_element(By.ID, "next").click()
    assert "sends Found" in text_of("now")
    browser.find_element(By.ID, "search").send_keys("lost")
    assert names(but=".filtered") == {"Store"}
    browser.find_element(By.CSS_SELECTOR, "option[value='2']").click()
    assert text_of("steps").count("ms:") == 1
    assert browser.get_log("browser") == []  # type: ignore[no-untyped-call]
