"""The cache of allowed commands never changes an ACL decision."""

import random

import pytest
from tests.support.acl_cluster import AclCluster

from comity.security.names import SUBCOMMANDS
from comity.security.rights import Permissions
from comity.security.users import User, apply_rules
from comity.store.command_table import TABLE, find

WORDS = [b"a:1", b"a:2", b"a:*", b"b:1", b"r:1", b"1", b"2", b"GET", b"STORE", b"STREAMS", b"MATCH", b"DROP"]
RULES = [
    [
        b"+@all",
        b"+@all -xgroup|destroy -xinfo|groups -object|freq -memory|usage -restore",
        b"+@write +@pubsub +select|1 +object|freq",
        b"+@all -@write",
    ],
    [b"~*", b"~a:*", b"~b:* %R~a:*", b"%R~* %W~a:*", b"~a:1 ~1*", b"resetkeys"],
    [b"&*", b"&*", b"&a:*", b"resetchannels"],
    [b"alldbs", b"alldbs", b"db=1"],
]
"""The choices for a selector's commands, keys, channels and databases."""


def random_arguments(draw, command):
    words = draw.choice([WORDS, [b"a:1", b"1"], [b"a:1", b"b:1", b"2"]])
    count = abs(command.arity) - 1 + (draw.randrange(4) if command.arity < 0 else 0)
    args = [draw.choice([command.name, command.name.lower()]), *draw.choices(words, k=count)]
    if count and (parts := SUBCOMMANDS.get(command.name.decode().lower())):
        args[1] = draw.choice(sorted(parts)).partition("|")[2].encode()
    return args


@pytest.mark.slow
@pytest.mark.parametrize(
    "rules",
    [
        b"+@all ~a:* &a:*",
        b"+@all ~a:* %R~r:* ~b:? -xgroup|destroy -object|freq -del",
        b"+@all allkeys resetchannels &a:*",
        b"+@all ~a:* (+@all ~b:* &b:*)",
        b"+@all %W~a:*",
        b"+@all ~a:* allchannels",
    ],
)
def test_cached_decisions_equal_those_without_a_cache(monkeypatch, rules):
    first, bracket, selector = rules.partition(b"(")
    user = apply_rules(User(), [b"on", *first.split(), *[bracket + selector] * bool(bracket)])
    assert_cache_changes_nothing(monkeypatch, random.Random(0), user, 25)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_cached_decisions_of_a_random_user_equal_those_without_a_cache(monkeypatch, seed):
    draw = random.Random(seed)
    root, *others = [[draw.choice(each) for each in RULES] for _ in range(1 + seed % 3)]
    selectors = [b"(%b)" % b" ".join(rules) for rules in others]
    user = apply_rules(User(), [b"on", *b" ".join(root).split(), *selectors])
    assert_cache_changes_nothing(monkeypatch, draw, user, 10)


def assert_cache_changes_nothing(monkeypatch, draw, user, calls):
    cached, uncached = Permissions(b"app", user), Permissions(b"app", user)
    remember = Permissions._cache_decision
    monkeypatch.setattr(
        Permissions, "_cache_decision", lambda self, *args: self is uncached or remember(self, *args)
    )
    for command in TABLE.values():
        for _ in range(calls):
            args, database = random_arguments(draw, command), draw.randrange(3)
            denied = uncached.denial(command, args, database)
            assert denied is None or not cached.is_cached_as_allowed(args), args
            assert cached.denial(command, args, database) == denied, args


@pytest.mark.parametrize(
    "words",
    [
        b"EVALSHA sha 2 a:1 a:2 other",
        b"RPOPLPUSH a:1 a:2",
        b"exists a:1",
        b"BZPOPMIN a:1 5",
        b"PING",
        b"PUBLISH b c",
        b"SUBSCRIBE b",
    ],
)
def test_command_within_the_prefixes_is_evaluated_once(monkeypatch, words):
    rights, args = Permissions(b"app", apply_rules(User(), b"on +@all ~a:* &*".split())), words.split()
    assert rights.denial(find(args[0]), args) is None
    monkeypatch.delattr(Permissions, "_evaluate")
    assert rights.denial(find(args[0]), args) is None


@pytest.mark.parametrize("wrapper", [b"COMITY.AT eventual", b"CLIENT ONCE client 1"])
def test_allowed_wrapped_command_does_not_authorize_a_denied_one(wrapper):
    cluster = AclCluster()
    cluster.run_ok(1, "ACL", "SETUSER", "app", "~*", "&*", "+@all", "-getdel")
    permissions, words = cluster.hosts[1].access.users[b"app"], wrapper.split()
    assert permissions.denial(find(words[0]), [*words, b"INCR", b"key"]) is None
    assert permissions.denial(find(words[0]), [*words, b"GETDEL", b"key"]) is not None


@pytest.mark.slow
def test_script_is_denied_other_keys_after_its_command_was_allowed():
    cluster = AclCluster()
    cluster.run_ok(1, "ACL", "SETUSER", "app", "on", "nopass", "~a:*", "+@all")
    connection = cluster.connect(1)
    script = "redis.call('set', 'a:1', 1) redis.call('del', 'a:1') return redis.call(unpack(ARGV))"

    def ask(*command):
        cluster.send(1, connection, command)
        cluster.run(50)
        return cluster.received(1, connection)

    assert ask("AUTH", "app", "any") == b"+OK\r\n"
    assert ask("EVAL", script, 0, "set", "a:2", 1) == b"+OK\r\n"
    assert ask("EVAL", script, 0, "set", "b:1", 1).startswith(b"-ERR ACL failure in script")
    assert ask("EVAL", script, 0, "del", "a:2", "b:1").startswith(b"-ERR ACL failure in script")
    assert ask("EVAL", script, 0, "set").startswith(b"-ERR Wrong number of args")
