"""The dashboard as its user sees it in a browser."""

from urllib.parse import quote

from selenium.common.exceptions import WebDriverException
from selenium.webdriver.common.by import By
from tests.support.waiting import until

TIMEOUT_S = 45.0


class DashboardPage:
    def __init__(self, browser):
        self.browser = browser

    def open(self, url, user="", password=""):
        """Load a page afresh. The credentials stand for the answer to the browser's prompt."""
        self.leave()
        self.browser.get(url.replace("//", f"//{user}:{quote(password, safe='')}@", 1) if user else url)

    def leave(self):
        """Go to a blank page, and return the uncaught errors of the scripts since the last call."""
        self.browser.get("about:blank")
        return [each["message"] for each in self.browser.get_log("browser") if each["source"] == "javascript"]

    def text(self, selector="body"):
        return self.browser.find_element(By.CSS_SELECTOR, selector).text

    def wait_for(self, text, selector="body"):
        try:
            self._until(text, lambda: text in self.text(selector))
        except AssertionError as error:
            error.add_note(f"The page shows: {self.text()}")
            raise

    def buttons(self, within=""):
        """Return the labels of the visible buttons below an XPath."""
        return [each.text for each in self.browser.find_elements(By.XPATH, f"{within}//button") if each.text]

    def click(self, label, within=""):
        path = f"{within}//*[self::button or self::a][. = '{label}']"
        self._until(path, lambda: self.browser.find_element(By.XPATH, path).click() is None)

    def _until(self, what, probe):
        until(what, probe, TIMEOUT_S, retry_on=WebDriverException, pause_s=0.1)
