"""The way from `comity up` to the dashboard in a real browser, and out again."""

import os
import subprocess
from contextlib import contextmanager

import pytest
from tests.support.browsers import REQUIRES_BROWSER, running
from tests.support.dashboard_page import DashboardPage
from tests.support.local_cluster import COMITY, free_base
from tests.support.waiting import TIMEOUT_S

from comity.ops.local.data_dir import url_and_ca_of
from comity.server import pki_dir

pytestmark = [*REQUIRES_BROWSER, pytest.mark.slow]

SUPPORT = ("support", "+comity.cluster", "+@read", "+select", "%R~orders:*")
STATUS_OF_A_POLL = """
const { request } = await import(`${location.origin}/dashboard/requests.js`);
return (await request("/cluster", 9000)).status;
"""


@pytest.fixture(scope="module")
def browser(tmp_path_factory):
    with running(tmp_path_factory.mktemp("profile")) as driver:
        yield driver


@pytest.fixture
def page(browser):
    page = DashboardPage(browser)
    yield page
    assert page.leave() == []


@contextmanager
def comity_up(data, *flags):
    """Run a local cluster, and yield the address of its first admin port."""
    base = free_base()
    command = [*COMITY, "up", "--base-port", str(base), "--data", str(data), *flags]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
    try:
        assert process.stdout.readline().startswith("ready")
        yield f"127.0.0.1:{base + 200}"
    finally:
        process.terminate()
        process.communicate(timeout=TIMEOUT_S)


def comity(url, *words, password=""):
    options = {"input": f"{password}\n", "env": os.environ | {"COMITY_URL": url}}
    done = subprocess.run([*COMITY, *words], capture_output=True, text=True, check=False, **options)
    assert done.returncode == 0, done.stderr
    return done


def assert_asks_for_login(page, reason):
    page.wait_for(reason)
    assert (page.text("#state"), page.text("main").endswith("Log in")) == ("Not logged in", True)
    assert "Cannot reach" not in page.text()
    assert "Topology" not in page.text()
    assert "Log out" not in page.buttons()


def log_out(page):
    page.click("Log out")
    assert_asks_for_login(page, "You have logged out.")
    assert page.browser.execute_script(STATUS_OF_A_POLL) == 401
    assert "@" not in page.browser.execute_script("return document.URL"), "a reload would log in again"
    page.click("Log in")
    assert "Theme" not in page.text(), "the browser asks for a login before it shows the page"


def check_token(page, dashboard, url):
    issued = comity(url, "token", "issue", "--user", "support", "--ttl", "1h")
    page.open(dashboard, "support", issued.stdout.strip())
    page.wait_for("Logged in as support.")
    comity(url, "token", "revoke", issued.stderr.split()[-1])
    assert_asks_for_login(page, "a token may have ended")


def test_login_after_user_add_lasts_until_logout_a_new_password_or_a_revocation(tmp_path, page):
    with comity_up(tmp_path / "data", "--nodes", "1") as address:
        dashboard, url = f"http://{address}/", url_and_ca_of(tmp_path / "data")[0]
        page.open(dashboard)
        page.wait_for("Read-only: authentication is disabled.")
        assert "Log out" not in page.buttons()
        comity(url, "user", "add", "admin", "~*", "&*", "+@all", "--close-default", password="first")
        assert_asks_for_login(page, "The node asks for a login.")

        url = url.replace("//", "//admin:first@")
        comity(url, "user", "add", *SUPPORT, password="second")
        page.open(dashboard, "admin", "first")
        page.wait_for("Logged in as admin.")
        page.open(dashboard)
        page.wait_for("Logged in as admin.")
        log_out(page)

        page.open(dashboard, "support", "second")
        page.wait_for("Logged in as support.")
        comity(url, "user", "password", "support", password="third")
        assert_asks_for_login(page, "A password may have changed")
        page.open(dashboard, "support", "third")
        page.wait_for("Logged in as support.")
        check_token(page, dashboard, url)


@pytest.mark.soak
def test_secure_cluster_takes_its_password_or_a_token_until_that_is_revoked(tmp_path, page, monkeypatch):
    data = tmp_path / "data"
    with comity_up(data, "--secure") as address:
        dashboard, (url, ca) = f"https://{address}/", url_and_ca_of(data)
        monkeypatch.setenv("COMITY_CA", ca)
        page.open(dashboard, "admin", (data / "secrets" / pki_dir.ADMIN_PASSWORD_FILE).read_text().strip())
        page.wait_for("Logged in as admin.")
        log_out(page)

        comity(url, "user", "add", *SUPPORT, password="second")
        page.open(dashboard, "support", "second")
        page.wait_for("Logged in as support.")
        log_out(page)
        check_token(page, dashboard, url)
