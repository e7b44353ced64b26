"""Differential test of the commands and options from Valkey 9 and Redis 8.

Each template is compared with Valkey. The commands that only Redis 8 has are compared if the environment
variable REDIS_8_SERVER names its program; tests/unit/store/test_newer_commands.py pins replies of Redis 8.8.
"""

import os
import random
import shutil

import pytest
from tests.support.reference_server import ComityMachine, Redis, running
from tests.support.replies import parse_reply
from tests.support.type_commands import CHOICES

WORDS = {
    **CHOICES,
    "K": [b"k1", b"k2"],
    "M": [b"a", b"b", b"c", b"1", b""],
    "I": [b"%d" % number for number in range(1, 12)],
    "D": [b"e6c632b61e964e1f", b"E6C632B61E964E1F", b"0000000000000000", b"x"],
}
PHRASES = {
    "E": "|||EXAT 4000000000|PXAT 5000000000000|EXAT 1|EX -1|PX x|KEEPTTL|PERSIST|EXAT 4000000000 PX 1",
    "C": "||NX|XX|NX XX",
    "G": "||FNX|FXX|FNX FXX",
    "O": "|KEEPREF|DELREF|ACKED|ACKED",
    "A": "||SATURATE",
}
VALKEY = {
    "strings": """
        SET K M|SET K M IFEQ M E|SET K M IFEQ M GET|SET K M C IFEQ M|DELIFEQ K M|MSETEX 2 K M K M C E|
        MSETEX P K M C|GET K|PEXPIRETIME K|DEL K|SADD K M
    """,
    "hashes": """
        HSETEX K C G E FIELDS 2 M M M M|HSETEX K FIELDS P M M|HGETEX K E FIELDS 2 M M|HGETEX K FIELDS P M|
        HGETDEL K FIELDS 2 M M|HSET K M M|HMGET K a b c 1|HPEXPIRETIME K FIELDS 3 a b c|EXISTS K|
        HINCRBY K M 1|HINCRBYFLOAT K M 1
    """,
    "polygons": """
        GEOADD K X Y M|GEOSEARCH K BYPOLYGON 3 1 1 20 30 10 60 ASC WITHDIST|
        GEOSEARCH K BYPOLYGON 4 -130 -20 20 -20 14 45 -130 40 DESC WITHDIST|
        GEOSEARCH K BYPOLYGON P 1 1 2 2 3 1|GEOSEARCH K BYPOLYGON 3 1 1 2 2 3 1 BYRADIUS 1 m|
        GEOSEARCH K FROMLONLAT 1 1 ASC ASC ASC
    """,
    "hyperloglogs": """
        PFADD K|PFADD K N F S L X Y|PFMERGE K K|GET K|PFDEBUG ENCODING K|PFDEBUG DECODE K|DEL K|
        PFDEBUG TODENSE K
    """,
    "arguments": "BITPOS K 0 N x x|BITPOS K 0 N N BIT|RPUSH K a|BLPOP K 0x7FFFFFFFFFFFFF|BLPOP K 0x",
}
REDIS = {
    "strings": """
        SET K M|SET K M IFNE M E|SET K M IFDEQ D|SET K M IFDNE D|DELEX K|DELEX K IFEQ M|DELEX K M|
        DELEX K IFNE M|DELEX K IFDEQ D|DELEX K IFDNE D|DELEX K M M|DIGEST K|GET K|SADD K M
    """,
    "increments": """
        INCREX K|INCREX K BYINT V A|INCREX K A E|INCREX K BYINT N LBOUND N UBOUND N A|INCREX K BYFLOAT F A|
        INCREX K BYFLOAT F LBOUND F UBOUND F A|INCREX K E ENX|GET K|PEXPIRETIME K|DEL K|SET K V
    """,
    "combinations": """
        SETBIT K B 1|SET k3 M|BITOP DIFF K K k3 K|BITOP DIFF1 K K k3|BITOP ANDOR K K k3 K|GET K|
        BITOP ONE K K K k3|BITOP DIFF K K|ZADD y Q M|ZADD z Q M|ZUNION 2 y z AGGREGATE COUNT WITHSCORES|
        ZINTER 2 y z WEIGHTS Q Q AGGREGATE COUNT WITHSCORES
    """,
    "streams": """
        XADD K I a b|XADD K 20-* a b|XADD K 20-* a b|XADD K O MAXLEN P 20-* a b|XGROUP CREATE K g 0|
        XGROUP CREATE K h 0|XREADGROUP GROUP g a COUNT 2 STREAMS K >|XREADGROUP GROUP h a STREAMS K >|
        XDELEX K O IDS 2 I 20-1|XDELEX K IDS P I|XACKDEL K g O IDS 3 I 20-0 20-2|XACKDEL K h O IDS 2 I 20-1|
        XTRIM K MAXLEN P O|XTRIM K O MINID I|XRANGE K - +|XPENDING K g|XPENDING K h|XACK K g I 20-0|DEL K|
        XREADGROUP GROUP g b CLAIM 99999 COUNT P STREAMS K >
    """,
}
CASES = [pytest.param(shutil.which("valkey-server"), text, id=name) for name, text in VALKEY.items()]
if redis_8 := os.environ.get("REDIS_8_SERVER"):
    CASES += [pytest.param(redis_8, text, id=f"redis-{name}") for name, text in REDIS.items()]

pytestmark = [
    pytest.mark.skipif(not shutil.which("valkey-server"), reason="valkey-server is not installed"),
    pytest.mark.no_processes,
]


def fill(chooser, template):
    args = []
    for word in template.split():
        if word in PHRASES:
            args += chooser.choice(PHRASES[word].split("|")).encode().split()
        else:
            args.append(chooser.choice(WORDS[word]) if word in WORDS else word.encode())
    return args


def comparable(args, reply):
    if args[0] == b"GEOSEARCH" and reply[:1] == b"*":  # Members at one position come in any order.
        found = parse_reply(reply)
        return [each[1:] for each in found], sorted(found)
    return reply


@pytest.mark.parametrize(("server", "templates"), CASES)
def test_random_commands_get_the_replies_of_the_reference_server(server, templates):
    for port in running(server):
        differences = []
        for protocol in (2, 3):
            chooser = random.Random(protocol)
            theirs, ours = Redis(port, protocol), ComityMachine(protocol)
            for _ in range(12):
                commands = [fill(chooser, chooser.choice(templates.split("|"))) for _ in range(100)]
                commands.append([b"FLUSHALL"])
                replies = zip(commands, theirs.run(commands), ours.run(commands), strict=True)
                differences += [
                    (b" ".join(args), left[:200], right[:200])
                    for args, left, right in replies
                    if comparable(args, left) != comparable(args, right)
                ][:1]
    assert not differences, "\n".join(map(repr, differences))


def test_hyperloglog_has_the_bytes_of_valkey_from_sparse_to_dense():
    commands = []
    for step in range(40):
        commands += [[b"PFADD", b"p", *(b"%d:%d" % (step, number) for number in range(50))], [b"GET", b"p"]]
        commands += [[b"PFMERGE", b"m", b"p"], [b"GET", b"m"]]
    commands += [[b"PFDEBUG", b"GETREG", b"p"], [b"PFCOUNT", b"p"]]
    for port in running(shutil.which("valkey-server")):
        expected = Redis(port, 2).run(commands)
    assert len(expected[1]) < 200 < 12_000 < len(expected[-3])
    assert ComityMachine(2).run(commands) == expected
