"""etcd's own command line, unmodified, on a front of a secure cluster."""

import json
import subprocess
import sys
from contextlib import ExitStack

import pytest
from tests.support.etcd_endpoints import TIMEOUT_S, Endpoints, front_command, running
from tests.support.waiting import until

from comity.chaos.cluster import Cluster
from comity.chaos.ports import free_ports

PASSWORD = "a-long-random-password"


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1, secure=True) as cluster:
        cluster.start(TIMEOUT_S)
        with cluster.node(1).client(TIMEOUT_S) as client:
            client.execute_command(f"ACL SETUSER shop on >{PASSWORD} ~etcd:map +@revmap")
            client.execute_command(f"ACL SETUSER reader on >{PASSWORD} %R~etcd:map +@revmap")
        yield cluster


@pytest.fixture(scope="module")
def front(cluster):
    """The endpoint, for which etcdctl has neither a CA nor a login."""
    (port,) = free_ports(1)
    login, secrets = cluster.login, cluster.directory / "secrets"
    url = f"rediss://{login.user}:{login.password}@{cluster.node(1).endpoint.redis_address}"
    command = front_command(url, f"127.0.0.1:{port}", "--secrets", secrets / "node-1", "--name", "first")
    with running("front", command, cluster.directory, COMITY_CA=str(secrets / "ca.crt")) as process:
        until("the front is ready", lambda: process.expect_running() or process.becomes_ready(), TIMEOUT_S)
        yield Endpoints(cluster, [process], [f"https://127.0.0.1:{port}"])


@pytest.fixture(scope="module")
def certificate(cluster):
    """The options with which etcdctl logs in as `shop` without a password."""
    secrets = cluster.directory / "secrets"
    subprocess.run(
        [sys.executable, "-m", "comity", "certs", "issue", "shop", "--secrets", secrets], check=True
    )
    return f"--cert={secrets}/user-shop.crt", f"--key={secrets}/user-shop.key"


@pytest.fixture
def trust(cluster):
    return f"--cacert={cluster.directory}/secrets/ca.crt"


@pytest.fixture
def etcdctl(front, trust, certificate):
    return lambda *words, **options: front.etcdctl(trust, *certificate, *words, **options)


@pytest.fixture
def start(front, trust, certificate, tmp_path):
    """A function that leaves an etcdctl running until the test ends."""
    with ExitStack() as stack:
        yield lambda name, *words: stack.enter_context(
            running(name, front.command(trust, *certificate, *words), tmp_path)
        )


def wait_for_lines(process, count):
    return until(f"{count} lines", lambda: len(lines := process.output().splitlines()) >= count and lines)


def test_transaction_takes_the_branch_that_its_comparison_selects(etcdctl):
    assert etcdctl("put", "stock/tea", "1") == "OK\n"
    sell = 'value("stock/tea") = "1"\n\nput stock/tea 0\nput stock/sold tea\n\nget stock/tea\n\n'
    assert etcdctl("txn", stdin=sell).split() == ["SUCCESS", "OK", "OK"]
    assert etcdctl("txn", stdin=sell).split() == ["FAILURE", "stock/tea", "0"]
    assert etcdctl("get", "--prefix", "stock/").split() == ["stock/sold", "tea", "stock/tea", "0"]


def test_watch_reports_past_and_later_changes_and_the_end_of_a_lease(etcdctl, start):
    revision = json.loads(etcdctl("put", "seen/early", "1", "-w", "json"))["header"]["revision"]
    watch = start("watch", "watch", "--prefix", "seen/", f"--rev={revision}")
    assert wait_for_lines(watch, 3) == ["PUT", "seen/early", "1"]
    lease = etcdctl("lease", "grant", "600").split()[1]
    etcdctl("put", "seen/leased", "2", f"--lease={lease}")
    assert "keepalived with TTL(600)" in etcdctl("lease", "keep-alive", "--once", lease)
    assert "attached keys([seen/leased])" in etcdctl("lease", "timetolive", "--keys", lease)
    assert lease in etcdctl("lease", "list")
    etcdctl("lease", "revoke", lease)
    assert wait_for_lines(watch, 8)[3:8] == ["PUT", "seen/leased", "2", "DELETE", "seen/leased"]


@pytest.mark.parametrize("verb", ["lock", "elect"])
def test_second_contender_waits_until_the_first_has_left(etcdctl, start, verb):
    def contend(name):
        return start(name, verb, verb, *([name] if verb == "elect" else []))

    def queue():
        return etcdctl("get", "--prefix", f"{verb}/", "--keys-only", "--sort-by=CREATE").split()

    first = contend("first")
    held = wait_for_lines(first, 1)[0]
    second = contend("second")
    keys = until("both are queued", lambda: len(keys := queue()) == 2 and keys, pause_s=0.1)
    assert (keys[0], second.output()) == (held, "")
    first.stop()
    assert wait_for_lines(second, 1)[0] == keys[1]


def test_front_is_listed_and_healthy(etcdctl, front):
    (member,) = json.loads(etcdctl("member", "list", "-w", "json"))["members"]
    assert (member["name"], member["clientURLs"]) == ("first", front.addresses)
    (endpoint,) = json.loads(etcdctl("endpoint", "status", "-w", "json"))
    assert endpoint["Status"]["leader"] == endpoint["Status"]["header"]["member_id"] == member["ID"]
    (health,) = json.loads(etcdctl("endpoint", "health", "-w", "json"))
    assert health["health"]


def test_login_gives_the_permissions_of_the_comity_user(front, trust):
    assert front.etcdctl(trust, f"--user=shop:{PASSWORD}", "put", "mine", "1") == "OK\n"
    assert front.etcdctl(trust, f"--user=reader:{PASSWORD}", "get", "mine").split() == ["mine", "1"]
    for login, error in [
        ([f"--user=reader:{PASSWORD}"], "permission denied"),
        (["--user=shop:wrong"], "authentication failed"),
        ([], "user name is empty"),
    ]:
        with pytest.raises(OSError, match=error):
            front.etcdctl(trust, *login, "put", "mine", "2")
