"""The ACL rules in the manual's table suffice for each part of the library."""

import re
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
import redis
from tests.support.waiting import until

import comity
from comity.blocks import Election, Group, Lock, ReplicatedObject

PAGE = Path(__file__).parents[3] / "docs/library/coordination.md"


def documented(use):
    (row,) = (line for line in PAGE.read_text().splitlines() if line.startswith(f"| {use}"))
    return " ".join(re.findall(r"`([+~%][^`]+)`", row)).replace("\\|", "|")


@pytest.fixture
def user(node, plain_client):
    """Returns a client whose user has only the given rules."""
    names = []

    def connect(rules):
        names.append(name := f"library-{len(names)}")
        plain_client.execute_command("ACL", "SETUSER", name, "on", ">secret", "+@connection", *rules.split())
        client = comity.Client("127.0.0.1", node.endpoint.redis_port, username=name, password="secret")
        return clients.enter_context(client)

    with ExitStack() as clients:
        yield connect
    plain_client.acl_deluser(*names)


def test_lock_is_taken_awaited_renewed_and_released(user, plain_client):
    client = user(documented("Lock or election"))
    with Lock(client, "jobs:report", holder="a", lease_s=4) as lock:
        expiry_ms = plain_client.pexpiretime("jobs:{report}.0")
        assert not Lock(client, "jobs:report").acquire(0.6)
        until("a renewal", lambda: plain_client.pexpiretime("jobs:{report}.0") > expiry_ms)
        assert lock.holders() == ["a"]
    assert lock.holders() == []


def test_candidate_leads_and_an_observer_sees_it(user):
    observer = Election(user(documented("Only `holders")), "jobs:report")
    with Election(user(documented("Lock or election")), "jobs:report", "a") as election:
        token = election.wait_until_elected(30)
        assert observer.leader() == ("a", token)
    assert observer.leader() is None


def test_member_joins_updates_and_leaves_and_an_observer_sees_it(user):
    with Group(user(documented("Only watching")), "workers", lease_s=0.2) as observer:
        with Group(user(documented("Member")), "workers", "a", lease_s=600) as member:
            member.update(2)
            assert observer.wait_until(lambda members: members == {"a": 2}, 30)
        assert observer.wait_until(lambda members: not members, 30)


def test_waiting_needs_the_rules_of_a_writer(user):
    rules = documented("Replicated object")
    with (
        closing(ReplicatedObject(dict, user(rules), "prices")) as writer,
        closing(ReplicatedObject(dict, user(rules), "prices")) as waiter,
    ):
        price = waiter.when(lambda prices: prices.get("tea"))
        writer.proxy["tea"] = 3
        assert price.result(30) == 3
        writer.snapshot()
    with (
        closing(ReplicatedObject(dict, user(f"{rules} -@write"), "prices")) as reader,
        pytest.raises(comity.NotDoneError, match="NOPERM"),
    ):
        reader.wait_until(lambda prices: "coffee" in prices, 30)


def test_keyspace_is_checked_only_with_its_rules(user, plain_client):
    rules = f"{documented('Lock or election')} ~*"
    checked = user(f"{rules} {documented('The [check')}")
    with pytest.raises(ValueError, match="runs scripts"):
        Lock(checked, "carts:report").acquire()
    plain_client.config_set("many:maxmemory-policy", "allkeys-lru")
    try:
        with pytest.raises(ValueError, match="not evict"):
            Lock(checked, "many:report").acquire()
        with Lock(user(rules), "many:report") as lock:
            assert lock.held
    finally:
        plain_client.config_set("many:maxmemory-policy", "noeviction")


def test_usual_categories_lack_two_commands(user):
    rules = "~* +@read +@write +@scripting"
    with pytest.raises(redis.ResponseError, match="'time'"):
        Lock(user(rules), "jobs:report").acquire()
    with pytest.raises(redis.ResponseError, match=r"'comity\.at'"):
        Lock(user(rules), "jobs:report").holders()
    with Lock(user(f"{rules} +time +comity.at"), "jobs:report", holder="a") as lock:
        assert lock.holders() == ["a"]


def test_lock_needs_no_permission_to_outlast_outages(user, plain_client):
    plain_client.acl_log_reset()
    with Lock(user(f"{documented('Lock or election')} -comity.lease"), "jobs:report") as lock:
        assert lock.held
    assert "comity.lease" not in str(plain_client.acl_log())
