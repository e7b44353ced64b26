"""The credentials in `comity-alert-to` reach the notifier, and no reply or log."""

import pytest
from tests.support.memory_cluster import Cluster

from comity.node.clients.audit import _redacted_args

NAME = "comity-alert-to"
URLS = (
    "https://me:hunter2@a.example/hunter2 https://hunter2@b.example/hunter2?id=hunter2 "
    "smtp://me:hunter2@mail.example/ops@example.org smtp://mail.example/ops@example.org"
)
SHOWN = URLS.replace("hunter2", "***")
MALFORMED = [
    "https://me:hunter2/x@a.example/",
    "https://me:hunter2 hunter2@a.example/",
    "https://me:hunter2[@a.example/",
    "https://me:hunter2\u2100@a.example/",
    "smtp://me:hunter2@mail.example",
    "smtp://me:hunter2&key=1@mail.example",
    "ftp://a.example/?token=hunter2",
    "ftp://a.example/hunter2",
    "a.example/services/hunter2",
    "https://a.example/hunter2,https://b.example/hunter2",
]


@pytest.fixture
def cluster() -> Cluster:
    cluster = Cluster(1)
    cluster.elect()
    assert config(cluster, "SET", "slowlog-log-slower-than", "0") == "+OK\r\n"
    assert config(cluster, "SET", NAME, URLS) == "+OK\r\n"
    return cluster


def config(cluster: Cluster, *words: str) -> str:
    return cluster.call(1, ("CONFIG", *(word.encode() for word in words)), within_ms=200).decode()


def stored(cluster: Cluster) -> str:
    return cluster.hosts[1].context.settings.text(NAME)


def test_replies_show_the_urls_without_credentials(cluster: Cluster) -> None:
    config(cluster, "SET", NAME, "https://you:hunter2@c.example/")
    config(cluster, "SET", NAME, URLS)
    for words in (("GET", "*"), ("DESCRIBE",), ("HISTORY",)):
        reply = config(cluster, *words)
        assert SHOWN in reply
        assert "hunter2" not in reply
    assert stored(cluster) == URLS


def test_monitor_and_slow_log_omit_credentials(cluster: Cluster) -> None:
    monitor = cluster.connect(1)
    cluster.send(1, monitor, ("MONITOR",))
    for urls in (URLS, *MALFORMED):
        config(cluster, "SET", NAME, urls)
    slow_log = cluster.call(1, ("SLOWLOG", "GET", 100))
    assert SHOWN[:100].encode() in slow_log
    assert b"hunter2" not in slow_log + cluster.received(1, monitor) + cluster.call(1, ("COMITY.CLUSTER",))


def test_audit_log_has_the_destination_without_credentials() -> None:
    def logged(urls: str) -> str:
        return _redacted_args("config|set", [b"CONFIG", b"SET", NAME.encode(), urls.encode()])[-1]

    assert logged("https://me:hunter2@a.example/hook") == "https://me:***@a.example/***"
    assert [urls for urls in MALFORMED if "hunter2" in logged(urls)] == []


@pytest.mark.parametrize("urls", [*MALFORMED, "https://me:***@elsewhere.example/", "https://a.example/***"])
def test_rejected_url_is_not_quoted_and_changes_nothing(cluster: Cluster, urls: str) -> None:
    reply = config(cluster, "SET", NAME, urls)
    assert reply.startswith("-ERR CONFIG SET failed")
    assert "hunter2" not in reply
    assert stored(cluster) == URLS


def test_writing_back_the_shown_urls_keeps_their_credentials(cluster: Cluster) -> None:
    assert config(cluster, "SET", NAME, f"{SHOWN} https://c.example/") == "+OK\r\n"
    assert stored(cluster) == f"{URLS} https://c.example/"


def test_undo_restores_the_credentials(cluster: Cluster) -> None:
    config(cluster, "SET", NAME, "")
    assert config(cluster, "UNDO", "3") == "+OK\r\n"
    assert stored(cluster) == URLS


@pytest.mark.parametrize(
    ("name", "url"),
    [
        (NAME, "https://hunter2:@a.example/"),
        (NAME, "https://me:hunter2&key=1@a.example/"),
        *(
            (NAME, f"https://a.example/?v=1&{each}=hunter2")
            for each in ("apiKey", "access_token", "sig", "code", "api.key", "auth[token]")
        ),
        (NAME, "https://a.example/services/T0/@ops/hunter2?hunter2#hunter2"),
        ("comity-traces-to", "https://a.example/hunter2/v1/traces"),
        ("comity-traces-to", "https://a.example/v1/traces?token=hunter2"),
    ],
)
def test_other_forms_of_credentials_are_hidden_and_can_be_written_back(cluster, name, url):
    assert config(cluster, "SET", name, url) == "+OK\r\n"
    shown = config(cluster, "GET", name).split()[-1]
    assert "hunter2" not in shown + config(cluster, "HISTORY")
    assert config(cluster, "SET", name, shown) == "+OK\r\n"
    assert cluster.hosts[1].context.settings.text(name) == url


def test_one_of_two_urls_that_look_the_same_cannot_be_written_back(cluster):
    urls, shown = "https://a.example/?key=1 https://a.example/?key=2", "https://a.example/?key=***"
    assert config(cluster, "SET", NAME, urls) == "+OK\r\n"
    assert "give them in full" in config(cluster, "SET", NAME, shown)
    assert config(cluster, "SET", NAME, f"{shown} {shown}") == "+OK\r\n"
    assert stored(cluster) == urls


def test_override_of_one_node_is_hidden_and_keeps_its_own_credentials_when_written_back():
    cluster, name, url = Cluster(3), "comity-traces-to", "http://localhost:1/?key="
    cluster.elect()
    scopes = {("SET",): "hunter-all", ("SETON", "1"): "hunter-one", ("SETON", "2"): "hunter-two"}
    for scope, secret in scopes.items():
        assert config(cluster, *scope, name, url + secret) == "+OK\r\n"
    assert "hunter" not in config(cluster, "DESCRIBE") + config(cluster, "HISTORY")
    before = config(cluster, "HISTORY")
    for scope in scopes:
        assert config(cluster, *scope, name, url + "***") == "+OK\r\n"
    assert config(cluster, "HISTORY") == before
