"""From format 8 on, limits count the work that a command does. Older entries replay with the old limits."""

import pytest
from tests.support.state_machines import Log, Replica, words

from comity.formats.versions import SUPPORTED
from comity.store.commands.transactions import encode_exec
from comity.store.old_formats import WITH_ENGINES, WITH_LARGE_COLLECTIONS
from comity.store.state import context
from comity.store.types import elements

LIMIT = 200
SIZE = 300
REJECTED = b"-" + elements.TOO_MANY_BEFORE_FORMAT_10 % LIMIT + b"\r\n"
OVER_SETTING = b"-" + elements.TOO_MANY_ELEMENTS % LIMIT + b"\r\n"
FORMAT_9 = WITH_LARGE_COLLECTIONS - 1


def filled(monkeypatch, entry_format):
    monkeypatch.setattr(context, "FORMAT_9_ELEMENTS", LIMIT)
    replica = Replica(Log(format=entry_format, max_elements=LIMIT))
    numbers = [b"%d" % number for number in range(1, SIZE + 1)]
    replica.run(
        [b"SADD", b"big", *numbers],
        [b"ZADD", b"zbig", *(word for number in numbers for word in (number, number))],
        [b"RPUSH", b"list", *[b"x"] * (2 * SIZE)],
        words("SADD small 7 x"),
        *([b"XADD", b"stream", number, b"f", b"v"] for number in numbers),
        words("XGROUP CREATE stream g 0"),
        *[words("XREADGROUP GROUP g c COUNT 100 STREAMS stream >")] * 3,
    )
    replica.log.now_ms += 10
    return replica


CHEAP = {
    "SINTER big small": b"*1\r\n$1\r\n7\r\n",
    "SINTER big missing": b"*0\r\n",
    "SINTERSTORE out big small": b":1\r\n",
    "SINTERCARD 2 big small": b":1\r\n",
    "SINTERCARD 2 big big LIMIT 5": b":5\r\n",
    "SDIFF small big": b"*1\r\n$1\r\nx\r\n",
    "SDIFFSTORE out small big": b":1\r\n",
    "ZINTER 2 zbig small WEIGHTS 2 3 WITHSCORES": b"*2\r\n$1\r\n7\r\n$2\r\n17\r\n",
    "ZINTERSTORE out 2 small zbig": b":1\r\n",
    "ZINTERCARD 2 zbig big LIMIT 5": b":5\r\n",
    "ZDIFF 2 small zbig WITHSCORES": b"*2\r\n$1\r\nx\r\n$1\r\n1\r\n",
    "ZDIFFSTORE out 2 small zbig": b":1\r\n",
    "LPOS list x": b":0\r\n",
    "LPOS list x RANK -2 COUNT 0 MAXLEN 3": b"*2\r\n:598\r\n:597\r\n",
    "LREM list -1 x": b":1\r\n",
    "LINSERT list AFTER x y": b":601\r\n",
    "XPENDING stream g": b"*4\r\n:300\r\n$3\r\n1-0\r\n$5\r\n300-0\r\n*1\r\n*2\r\n$1\r\nc\r\n$3\r\n300\r\n",
    "XPENDING stream g IDLE 5 - + 1": b"*1\r\n*4\r\n$3\r\n1-0\r\n$1\r\nc\r\n:10\r\n:1\r\n",
}


@pytest.mark.slow_after_first
@pytest.mark.parametrize("command", CHEAP)
def test_cheap_command_on_large_input_is_accepted_only_from_format_8(monkeypatch, command):
    assert filled(monkeypatch, SUPPORTED.newest).run(words(command)) == [CHEAP[command]]
    assert filled(monkeypatch, WITH_ENGINES).run(words(command)) == [REJECTED]


TOO_MUCH = [
    "SINTERSTORE small big big",
    "SDIFFSTORE small big small",
    "SUNIONSTORE small big small",
    "ZINTERSTORE small 2 zbig big",
    "ZRANGESTORE small zbig 0 -1",
    "SORT list ALPHA STORE small",
    "SINTERCARD 2 big big LIMIT 250",
    "XPENDING stream g IDLE 5000 - + 1",
]
REMOVALS = [
    "LREM list 0 x",
    "LPOP list 500",
    "LMPOP 1 list RIGHT COUNT 500",
    "SPOP big 250",
    "ZPOPMIN zbig 250",
    "ZREMRANGEBYSCORE zbig 0 250",
    "ZREMRANGEBYRANK zbig 1 -2",
    "XGROUP DELCONSUMER stream g c",
]


@pytest.mark.parametrize("command", TOO_MUCH + REMOVALS)
def test_command_past_the_cap_of_format_9_is_rejected_and_changes_nothing(monkeypatch, command):
    replies = filled(monkeypatch, FORMAT_9).run(words(command), words("SCARD small"), words("LLEN list"))
    assert replies == [REJECTED, b":2\r\n", b":600\r\n"]


@pytest.mark.parametrize("command", [*TOO_MUCH, "COPY big small REPLACE", "DUMP zbig"])
def test_command_is_rejected_without_effect_until_the_entry_has_a_higher_limit(monkeypatch, command):
    replica = filled(monkeypatch, SUPPORTED.newest)
    assert replica.run(words(command), words("SCARD small")) == [OVER_SETTING, b":2\r\n"]
    replica.log.max_elements = 2 * SIZE
    assert replica.run(words(command))[0][:1] != b"-"


@pytest.mark.slow_after_first
@pytest.mark.parametrize("command", REMOVALS)
def test_removal_has_no_limit_alone_or_in_a_transaction(monkeypatch, command):
    (reply,) = filled(monkeypatch, SUPPORTED.newest).run(words(command))
    assert reply[:1] in b":*"
    assert filled(monkeypatch, SUPPORTED.newest).run(encode_exec([], [words(command)])) == [b"*1\r\n" + reply]


def test_restore_counts_the_items_of_its_payload(monkeypatch):
    replica = filled(monkeypatch, SUPPORTED.newest)
    replica.log.max_elements = SIZE
    restore = [b"RESTORE", b"new", b"0", replica.run(words("DUMP zbig"))[0].partition(b"\r\n")[2][:-2]]
    replica.log.max_elements = LIMIT
    assert replica.run(restore, words("EXISTS new")) == [OVER_SETTING, b":0\r\n"]
    replica.log.max_elements = SIZE
    assert replica.run(restore, words("ZCARD new")) == [b"+OK\r\n", b":300\r\n"]
