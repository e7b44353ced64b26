"""The site that `make docs` builds: its search finds features under their usual names."""

import functools
import subprocess
import sys
import threading
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import urlencode

import pytest
from tests.support import browsers
from tests.support.waiting import until

pytestmark = [*browsers.REQUIRES_BROWSER, pytest.mark.soak, pytest.mark.no_processes]

ROOT = Path(__file__).parents[2]
FIRST_RESULTS = {
    "encryption at rest": "operating/encryption-at-rest",
    "mTLS": "operating/tls",
    "point-in-time recovery": "operating/backup",
    "rolling upgrade": "operating/upgrades",
    "Pub/Sub": "developing/pubsub",
    "eviction": "developing/caching",
    "sharding": "concepts/sharding",
    "failover": "developing/clients-and-failover",
    "Sentinel": "developing/clients-and-failover",
    "Kubernetes": "operating/kubernetes",
    "Prometheus": "operating/monitoring",
    "ACL": "operating/access-control",
}


@pytest.fixture
def site(tmp_path):
    built = tmp_path / "site"
    subprocess.run([sys.executable, "-m", "mkdocs", "build", "--quiet", "-d", built], cwd=ROOT, check=True)
    handler = functools.partial(SimpleHTTPRequestHandler, directory=built)
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/"
        server.shutdown()


def test_search_for_a_standard_term_finds_its_page_first(site, tmp_path):
    with browsers.running(tmp_path / "profile") as browser:

        def first_result(term):
            browser.get(f"{site}?{urlencode({'q': term})}")
            script = "return document.querySelector('.md-search-result__link')?.href"
            return until(f"a result for {term}", lambda: browser.execute_script(script))

        found = {
            term: first_result(term).removeprefix(site).partition("?")[0].partition("#")[0].rstrip("/")
            for term in FIRST_RESULTS
        }
    assert found == FIRST_RESULTS
