"""The comparison of replies allows what its table says, and no more."""

import pytest
from tests.differential.comparison import first_mismatch

from comity.simulator.commands.steps import Script, Transaction, command, wire
from comity_selftest.commands.differences import is_refused, mismatch
from comity_selftest.commands.replies import split


def encoded(text: str) -> bytes:
    """Return the reply that has the lines between commas."""
    return text.replace(",", "\r\n").encode() + b"\r\n"


@pytest.mark.parametrize(
    ("words", "got", "wanted", "agree"),
    [
        ("SUNION k", "*2,+a,+b", "*2,+b,+a", True),
        ("SMEMBERS k", "*2,+a,+b", "*2,+b,+a", False),
        ("SMEMBERS k", "*2,+a,+b", "~2,+a,+b", False),
        ("LRANGE k 0 -1", "*2,+a,+b", "*2,+b,+a", False),
        ("HGETALL k", "*4,+a,+1,+b,+2", "*4,+b,+2,+a,+1", False),
        ("HGETALL k", "*4,+a,+1,+b,+2", "*4,+a,+2,+b,+1", False),
        ("HSCAN k 0", "*2,+0,*4,+a,+1,+b,+2", "*2,+0,*4,+b,+2,+a,+1", False),
        ("SCAN 0", "*2,+7,*1,+a", "*2,+0,*2,+a,+b", True),
        ("SCAN 0", "*2,+0,*1,+a", "*2,+0,*2,+a,+b", False),
        ("SRANDMEMBER k 1", "*1,+a", "*1,+b", True),
        ("SRANDMEMBER k 2", "*1,+a", "*2,+a,+b", False),
        ("SRANDMEMBER k 100000", "*1,+a", "*1,+b", False),
        ("PTTL k", ":100000000", ":100000900", True),
        ("TTL k", ":100000", ":110000", False),
        ("TTL k", ":-1", ":-2", False),
        ("EXPIRETIME k", ":4102444800", ":4102444801", False),
        ("XADD k * a 1", "$3,1-0", "$3,2-0", True),
        ("XADD k 1-* a 1", "$3,1-0", "$3,1-1", False),
        ("XPENDING k g - + 1", "*1,*4,+1-0,+c,:5,:1", "*1,*4,+1-0,+c,:9,:1", True),
        ("XPENDING k g - + 1", "*1,*4,+1-0,+c,:5,:1", "*1,*4,+1-0,+c,:5,:2", False),
        ("XINFO GROUPS k", "*1,*2,+lag,:1", "*1,*2,+lag,:4", False),
        ("ZSCORE k a", "$3,0.1", "$19,0.10000000000000001", True),
        ("ZSCORE k a", "$3,0.1", "$19,0.10000000000000002", False),
        ("LCS a b IDX", "%2,+a,:1,+b,:2", "%2,+b,:2,+a,:1", True),
        ("LCS a b IDX", "*4,+a,:1,+b,:2", "*4,+b,:2,+a,:1", False),
        ("GET k", "$-1", "*-1", False),
        ("GET k", "-ERR one wording", "-ERR another", True),
        ("GET k", "-ERR too much work", "-WRONGTYPE", False),
        ("GET k", "-ERR internal error", "-ERR syntax error", False),
        ("LPOP k x", "-ERR value is not an integer", "-WRONGTYPE", True),
        ("OBJECT ENCODING k", "$-1", "$3,raw", False),
    ],
)
def test_replies_agree_only_as_allowed(words, got, wanted, agree):
    assert (mismatch(words.encode().split(), encoded(got), encoded(wanted)) is None) == agree


def test_collections_without_an_order_must_still_have_the_same_pairs():
    words, got = [b"HGETALL", b"k"], encoded("*4,+a,+1,+b,+2")
    assert mismatch(words, got, encoded("*4,+b,+2,+a,+1"), ordered=False) is None
    assert mismatch(words, got, encoded("*4,+a,+2,+b,+1"), ordered=False)


def test_mismatch_names_the_call_of_a_script_in_a_transaction():
    commands = wire(Transaction((Script((command("SUNION", "e"), command("INCR", "s"))),)))
    got = [encoded("+OK"), encoded("+QUEUED"), encoded("*1,*2,:0,*2,*2,+a,+b,:1")]
    assert first_mismatch(commands, got, [*got[:2], encoded("*1,*2,:0,*2,*2,+b,+a,:1")]) is None
    found = first_mismatch(commands, got, [*got[:2], encoded("*1,*2,:0,*2,*2,+b,+a,:2")])
    assert str(found) == "INCR s returned :1, and not :2"


def test_function_of_another_version_is_a_mismatch():
    (words,) = wire(Script((command("GET", "s"),), via="FCALL"))
    assert mismatch(words, encoded("*2,:1,*1,+a"), encoded("*2,:2,*1,+a"))


def test_only_documented_cases_may_be_refused():
    listing = command("KEYS", "*")
    assert is_refused(Transaction((listing, command("MOVE", "k", 1))))
    assert not is_refused(Transaction((listing, command("SELECT", 1))))
    assert not is_refused(Transaction((), watched=("k",), before=(command("FLUSHDB"),)))
    assert not is_refused(Transaction((command("FLUSHDB"),), watched=("k",)))
    assert not is_refused(Script((listing,)))


def test_split_keeps_an_incomplete_reply_at_every_cut():
    replies = [encoded("%1,$2,\r\n,*0"), encoded("$-1"), encoded("*2,:1,$0,")]
    data = b"".join(replies)
    for cut in range(len(data) + 1):
        first, rest = split(data[:cut])
        assert first + split(rest + data[cut:])[0] == replies
