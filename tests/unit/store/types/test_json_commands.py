"""The JSON.* commands in the state machine."""

import decimal
import json
import random
import sys
from operator import attrgetter

import jsonpath_rfc9535
import pytest
from tests.support.replies import parse_replies
from tests.support.state_machines import SMALL, Log, Replica, words

from comity.store.limits import ELEMENTS_SETTING, ENCODING_LIMITS, ReplicatedLimits, StoreLimits
from comity.store.types.json import DATA_TYPE, documents, stored
from comity.store.values import rows
from comity.store.values.value import Value, new_value

DOCUMENT = b'{"n":1,"s":"\xc3\xa9","t":true,"a":[1,1.0,true,[2]],"o":{"n":2.5,"a":[],"s":null}}'
NO_KEY = "ERR could not perform this operation on a key that doesn't exist"
NO_PATH = "ERR Path does not exist"
OVERFLOW, NOT_FINITE = "ERR numeric overflow", "ERR result is not a number"
OK = b"OK"

# fmt: off
REPLIES = {
    "GET k|GET k .|GET k $|GET none $": [DOCUMENT, DOCUMENT, b"[%b]" % DOCUMENT, None],
    "GET k $..n|GET k ..n|GET k $.x|GET k .x": [b"[1,2.5]", b"1", b"[]", NO_PATH],
    "GET k n t n|GET k n $.x|GET k n x": [b'{"n":1,"t":true}', b'{"n":[1],"$.x":[]}', NO_PATH],
    "GET k NOESCAPE indent > NEWLINE / SPACE _ $.o": [b'[/>{/>>"n":_2.5,/>>"a":_[],/>>"s":_null/>}/]'],
    "MGET k none string k $..n|MGET k .x|MGET k .": [
        [b"[1,2.5]", None, None, b"[1,2.5]"], [None], [DOCUMENT],
    ],
    "SET k $ 1 NX|SET none $ 1 XX|SET none $ 1 nx|SET k . 2 XX|MGET k none .": [
        None, None, OK, OK, [b"2", b"1"],
    ],
    "SET k $.n 5 NX|SET k $.x 5 XX|SET k $.x 5 NX|SET k ..n 6|GET k $.x $..n": [
        None, None, OK, OK, b'{"$.x":[5],"$..n":[6,6]}',
    ],
    "SET k $.x.y 1|SET k $.n.y 1|SET k $.a[4] 1|SET none $.a 1": [
        None, None, "ERR array index out of range", "ERR new objects must be created at the root",
    ],
    "SET k $..* 0|GET k": [OK, b'{"n":0,"s":0,"t":0,"a":0,"o":0}'],
    'SET k $ {"b":1e2,"a":"\\u00e9","b":18446744073709551616}|GET k': [
        OK, '{"b":1.8446744073709552e19,"a":"é"}'.encode(),
    ],
    "MSET j $ {} j $.a 1 k n 7|MGET j k $.*|MSET k $.x.y 1": [
        OK, [b"[1]", b'[7,"\xc3\xa9",true,[1,1.0,true,[2]],{"n":2.5,"a":[],"s":null}]'], None,
    ],
    "MSET j $ [1,2] j $[*] {} j $[0].a 1 j $[1].b 2 j $.x.y 3|GET j": [None, b'[{"a":1},{"b":2}]'],
    "MSET j $ [1] j $[0] 3 j $ [4,4] j $[0] 5 k n 6|GET j|GET k n": [OK, b"[5,4]", b"6"],
    'MERGE k $ {"n":null,"a":{"x":null},"s":[null],"t":null,"o":{"a":null,"y":1}}|GET k': [
        OK, b'{"s":[null],"a":{},"o":{"n":2.5,"s":null,"y":1}}',
    ],
    'MERGE j $ {"a":{"a":{"b":1}}}|MERGE j $..a {"a":null,"c":2}|MERGE j $.d 3|GET j': [
        OK, OK, OK, b'{"a":{"c":2},"d":3}',
    ],
    "DEL k $.a[0,2,0,-4]|GET k a|FORGET k $..n|DEL k x|DEL none": [2, b"[1.0,[2]]", 2, 0, 0],
    "DEL k $..*|GET k": [5, None],
    "CLEAR k $..*|GET k|CLEAR k $.*|CLEAR none": [
        3, b'{"n":0,"s":"\xc3\xa9","t":true,"a":[],"o":{}}', 0, NO_KEY,
    ],
    "TYPE k $.a[*]|TYPE k|TYPE k $..s|TYPE k x|TYPE none $": [
        [b"integer", b"number", b"boolean", b"array"], b"object", [b"string", b"null"], None, None,
    ],
    "TOGGLE k $.a[*]|TOGGLE k t|TOGGLE k n": [[None, None, 0, None], b"false", f"{NO_PATH} or not a bool"],
    "NUMINCRBY k $.a[*] 2|NUMINCRBY k $.a[0,0] 1|NUMMULTBY k ..n 2|NUMINCRBY k n 0.5": [
        b"[3,3.0,null,null]", b"[4,5]", b"5.0", b"2.5",
    ],
    "NUMINCRBY k n 9223372036854775807|NUMINCRBY k n 9223372036854775808|NUMINCRBY k n true": [
        OVERFLOW, b"9223372036854775809", "ERR bad input number",
    ],
    "SET k n 2|NUMPOWBY k n 62|NUMPOWBY k n 99999999999|NUMPOWBY k n -1|NUMPOWBY k n 0.5": [
        OK, b"4611686018427387904", OVERFLOW, OVERFLOW, b"2147483648.0",
    ],
    "NUMPOWBY k o.n 1e300|NUMMULTBY k o.n -2|NUMPOWBY k o.n 0.5|NUMPOWBY k o.n 3|NUMPOWBY k o.n -1e9": [
        NOT_FINITE, b"-5.0", NOT_FINITE, b"-125.0", b"0.0",
    ],
    "SET k n 0.0|NUMPOWBY k n -1|NUMPOWBY k n 0": [OK, NOT_FINITE, b"1.0"],
    'STRAPPEND k $..s "ab"|STRLEN k $..s|STRLEN k s|STRLEN none|STRLEN none $': [
        [4, None], [4, None], 4, None, NO_KEY,
    ],
    'STRAPPEND k s 1|STRAPPEND k "a"|STRLEN k n': [
        "WRONGTYPE wrong type of path value - expected string", f"{NO_PATH} or not a string",
        "WRONGTYPE wrong type of path value - expected string",
    ],
    "ARRAPPEND k $..a 7 []|ARRINSERT k a -1 8|ARRINSERT k o.a 2 9|GET k $..a|ARRLEN k $.*": [
        [6, 2], 7, 3, b"[[1,1.0,true,[2],7,8,[]],[7,[],9]]", [None, None, None, 7, None],
    ],
    "ARRINDEX k a 1|ARRINDEX k a 1.0|ARRINDEX k a true|ARRINDEX k $.* [2.0]|ARRINDEX k $..a [2] 99": [
        0, 1, 2, [None, None, None, -1, None], [3, -1],
    ],
    "ARRINDEX k a true 0 -2|ARRINDEX k a true -2 0|ARRINDEX k a 1 1": [-1, 2, -1],
    "ARRPOP k $..*|ARRPOP k a -99|ARRPOP k a 99|ARRPOP k o.a|GET k a": [
        [None, None, None, b"[]", None, None, None, None, b"2", None, None, None, None],
        b"1", b"true", None, b"[1.0]",
    ],
    "ARRTRIM k $..a 1 -2|ARRTRIM k a -9 -9|GET k a|ARRTRIM k a 1 9": [[2, 0], 1, b"[1.0]", 0],
    "OBJKEYS k o|OBJKEYS k $['o','n']|OBJKEYS k x|OBJLEN k|OBJLEN k $['o','n']|OBJLEN none": [
        [b"n", b"a", b"s"], [[b"n", b"a", b"s"], None], None, 5, [3, None], None,
    ],
    "RESP k o|RESP k $.a": [
        [b"{", b"n", b"2.5", b"a", [b"["], b"s", None], [[b"[", 1, b"1", b"true", [b"[", 2]]],
    ],
    "DEBUG MEMORY k|DEBUG memory k $..n|DEBUG MEMORY none|DEBUG MEMORY none $": [
        len(DOCUMENT), [1, 3], 0, [],
    ],
}
RESP3_REPLIES = {
    "GET k o.n": b"$3\r\n2.5\r\n",
    "GET none": b"_\r\n",
    "TYPE k $.n": b"*1\r\n*1\r\n$7\r\ninteger\r\n",
    "TYPE none": b"*1\r\n_\r\n",
    "NUMINCRBY k .a[*] 1": b"*4\r\n:2\r\n,2\r\n_\r\n_\r\n",
    "NUMINCRBY k x 1": b"*0\r\n",
    "RESP k o.n": b",2.5\r\n",
    "GET k FORMAT EXPAND o t": b"*2 *1 %3 $1 n ,2.5 $1 a *0 $1 s _ *1 #t ".replace(b" ", b"\r\n"),
    "GET k FORMAT EXPAND1 $.a[2:]": b"*1\r\n*2\r\n#t\r\n$3\r\n[2]\r\n",
    "ARRPOP k FORMAT EXPAND $.a": b"*1\r\n*1\r\n:2\r\n",
}
FAILURES = {
    "SET k $ {": "line 1", "SET k $[ 1": "position", "SET k $..x 1": "static path",
    "SET k $ 1 NX XX": "syntax", "GET k INDENT": "number of arguments",
    "SET k $ 1 FPHA FP16": "FPHA", "SET k $ 1 FORMAT BSON": "FORMAT", "MERGE k $ 1 NX": "syntax",
    "MSET k n 5 j $ {": "line 1", "MSET k n 5 none $.a 1": "root", "MSET k n 5 string $ 1": "WRONGTYPE",
    "MSET k n 5 j": "number of arguments", "NUMMULTBY k $..n 1e308": "not a number",
    "ARRINSERT k $..a 1 0": "out of bounds", "ARRAPPEND k a 1 }": "line 1", "ARRPOP k a x": "not an integer",
    "ARRPOP k FORMAT EXPAND $.a": "RESP2", "GET k FORMAT EXPAND": "RESP2",
    "GET none $[": "position", "MGET k $[": "position", "DEL k n s": "number of arguments",
    "DEBUG MEMORY": "number of arguments", "DEBUG x k": "unknown subcommand",
}
# fmt: on


def with_document(limits=None):
    replica = Replica(Log(), limits=limits)
    replica.run([b"JSON.SET", b"k", b"$", DOCUMENT], words("SET string v"))
    return replica


def run(replica, *texts):
    return [parse_replies(replica.run(words(text))[0], error=str)[0] for text in texts]


def nested(levels):
    return "[" * levels + "]" * levels


@pytest.mark.parametrize(("texts", "expected"), REPLIES.items())
def test_replies(texts, expected):
    assert run(with_document(), *(f"JSON.{text}" for text in texts.split("|"))) == expected


@pytest.mark.parametrize(("text", "expected"), RESP3_REPLIES.items())
def test_resp3_replies(text, expected):
    assert with_document().run(words(f"JSON.{text}"), protocol=3) == [expected]


@pytest.mark.parametrize(("text", "problem"), FAILURES.items())
def test_failing_command_changes_nothing(text, problem):
    error, *rest = run(with_document(), f"JSON.{text}", "JSON.GET k", "DBSIZE")
    assert problem in error
    assert rest == [DOCUMENT, 2]


def test_every_command_rejects_another_type():
    special = {"JSON.DEBUG": "MEMORY string", "JSON.STRAPPEND": "string 1"}
    for entry in DATA_TYPE.commands:
        rest = special.get(entry.title, " ".join(["string", "$", "1", "1"][: abs(entry.arity) - 1]))
        [reply] = run(with_document(), f"{entry.title} {rest}")
        assert reply == [None] if entry.title == "JSON.MGET" else reply.startswith("WRONGTYPE")


def test_changes_keep_the_ttl_and_an_expired_document_is_missing():
    replica = with_document()
    changes = "JSON.NUMINCRBY k n 1", "JSON.SET k $ []", "JSON.MSET k $ {}", "JSON.MERGE k $.a 1"
    assert run(replica, "PEXPIREAT k 99999999999999", *changes, "PEXPIRETIME k")[-1] == 99999999999999
    run(replica, "PEXPIRE k 1")
    replica.log.now_ms += 2
    assert run(replica, "JSON.GET k", "JSON.SET k $ 1 NX", "TTL k") == [None, OK, -1]


@pytest.mark.parametrize(
    ("text", "room"),
    [
        ("SET k $ {}", 128),
        ("SET k $.o.x {}", 126),
        ("SET k $..n {}", 126),
        ("SET k $..* {}", 127),
        ("MSET k $.a[3][0] {}", 125),
        ('MERGE k $.o {{"x":{}}}', 126),
        ("ARRAPPEND k $..a 1 {}", 125),
        ("ARRINSERT k a 0 {}", 126),
    ],
)
def test_document_has_at_most_128_levels(text, room):
    replica = with_document()
    error, unchanged = run(replica, "JSON." + text.format(nested(room + 1)), "JSON.GET k")
    assert "recursion limit exceeded" in error
    assert unchanged == DOCUMENT
    run(replica, "JSON." + text.format(nested(room)))
    assert documents.depth_of(json.loads(run(replica, "JSON.GET k")[0])) == 128


@pytest.mark.slow
def test_document_has_at_most_16_mib():
    replica = Replica(Log())
    text = b'"%b"' % (b"x" * (documents.MAX_BYTES - 3))
    assert replica.run([b"JSON.SET", b"k", b"$", text]) == [b"+OK\r\n"]
    fits, error, size = run(replica, 'JSON.STRAPPEND k "y"', 'JSON.STRAPPEND k "z"', "JSON.DEBUG MEMORY k")
    assert (fits, size) == (documents.MAX_BYTES - 2, documents.MAX_BYTES)
    assert "at most 16777216 bytes" in error


@pytest.mark.parametrize(
    "text",
    ["SET k $[*] @", "MSET k $[*] @", 'MERGE k $[*] {"a":@}', "ARRAPPEND k $[*] @", "STRAPPEND k $[*] @"],
)
def test_command_that_multiplies_its_argument_is_rejected_before_the_result_is_built(text, monkeypatch):
    replica, render = Replica(Log()), documents.render
    run(replica, "JSON.SET k $ [" + ",".join(['"",[]'] * 200) + "]")

    def render_little(*args):
        result = render(*args)
        assert len(result) < 1 << 20
        return result

    monkeypatch.setattr(documents, "render", render_little)
    assert "at most 16777216 bytes" in run(replica, "JSON." + text.replace("@", f'"{"x" * 100_000}"'))[0]


@pytest.mark.parametrize(
    "text", ["GET k @", "MGET k @", "MGET" + " k" * 50 + " .", "RESP k @", "OBJKEYS k @"]
)
def test_reply_that_repeats_a_value_is_limited(text):
    replica = Replica(Log(), limits=StoreLimits(replicated=ReplicatedLimits(answer_bytes=40_000)))
    run(replica, f'JSON.SET k $ [{{"{"x" * 1000}":1}}]')
    assert "more than 40000 bytes" in run(replica, "JSON." + text.replace("@", "$[0" + ",0" * 50 + "]"))[0]


def test_work_of_one_command_is_limited_across_paths_and_documents():
    replica = Replica(Log(), limits=StoreLimits(encodings={**ENCODING_LIMITS, ELEMENTS_SETTING: 10_000}))
    run(replica, f'JSON.SET k $ {{"a":"{"x" * 64_000}"}}')
    context = replica.machine.context
    for count, fits in ((4, True), (20, False)):
        context.reset_work_counters()
        reply = context.execute(context, words("JSON.MGET" + " k" * count + " $.b"))
        assert reply.startswith(b"*") == fits
        assert context.scanned_count >= 8000


@pytest.mark.parametrize(
    "text",
    [
        "GET none" + "".join(f" $.name{n}" for n in range(500)),
        "MSET" + " k $.name 1" * 500,
        "MSET" + f' k $ "{"x" * 64_000}"' * 20,
        "TYPE none $" + "[0]" * 1000,
        "ARRAPPEND k a" + " 1" * 11_000,
    ],
    ids=lambda text: text[:15],
)
def test_parsing_arguments_counts_as_work(text):
    replica = with_document(StoreLimits(encodings={**ENCODING_LIMITS, ELEMENTS_SETTING: 10_000}))
    context = replica.machine.context
    assert ELEMENTS_SETTING.encode() in context.execute(context, words(f"JSON.{text}"))
    assert run(replica, "JSON.GET k") == [DOCUMENT]


def test_formatting_counts_every_value_that_it_repeats():
    replica = Replica(Log(), limits=StoreLimits(encodings={**ENCODING_LIMITS, ELEMENTS_SETTING: 10_000}))
    run(replica, "JSON.SET k $ [[0" + ",0" * 3000 + "]]")
    context = replica.machine.context
    assert context.execute(context, words("JSON.GET k SPACE _ $[0,0]")).startswith(b"$")
    assert ELEMENTS_SETTING.encode() in context.execute(context, words("JSON.GET k SPACE _ $[0,0,0,0]"))


def test_values_that_cannot_fit_together_are_rejected_before_they_are_parsed(monkeypatch):
    replica = with_document()
    monkeypatch.setattr(documents, "MAX_BYTES", 1000)
    assert "bytes" in run(replica, "JSON.ARRAPPEND k a {" + " 1234" * 300)[0]


@pytest.mark.parametrize(
    ("document", "text", "reports"),
    [
        ("0", 'JSON.SET k $ "' + "x" * 600_000 + '"', 1),
        (nested(40), "JSON.DEL k $..*..*..*..x", 5),
    ],
    ids=["large argument", "costly path"],
)
def test_long_command_reports_its_progress_as_it_goes(document, text, reports):
    replica, seen = Replica(Log()), []
    run(replica, f"JSON.SET k $ {document}")
    replica.machine.on_progress = seen.append
    run(replica, text)
    assert len(list(filter(None, seen))) >= reports


WILDCARDS = {
    "SET k $[*] 2": ("1", 1),
    "SET k $[*].n 2": ('{"n":1}', 2),
    "DEL k $[1:]": ("1", 1),
    "CLEAR k $[*]": ("1", 1),
    "NUMINCRBY k $[*] 1": ("1", 2),
    "NUMINCRBY k $..n 1": ('{"n":1}', 4),
    "TOGGLE k $[*]": ("true", 2),
    "ARRAPPEND k $[*] 1": ("[]", 3),
    "GET k $[*]": ("1", 1),
    "ARRLEN k $[*]": ("[]", 4),
}
"""The elements of the document, and a bound on the Python calls for each."""


@pytest.mark.parametrize("text", WILDCARDS)
def test_wildcard_makes_few_calls_for_each_match(text):
    (element, bound), replica, events = WILDCARDS[text], Replica(Log()), []
    run(replica, f"JSON.SET k $ [{','.join([element] * 500)}]")
    context, profiler = replica.machine.context, sys.getprofile()
    sys.setprofile(lambda _frame, event, _argument: events.append(event))
    try:
        reply = context.execute(context, words(f"JSON.{text}"))
    finally:
        sys.setprofile(profiler)
    assert not reply.startswith(b"-")
    assert events.count("call") < (bound + 0.5) * 500


@pytest.mark.parametrize(
    "text", ["SET k $[*] 2", "DEL k $[1:]", "NUMINCRBY k $[*] 1", "ARRPOP k $[*]", "TYPE k $[*]"]
)
def test_command_reports_its_progress_while_it_handles_the_matches(text, monkeypatch):
    monkeypatch.setattr(rows, "STEPS_PER_REPORT", 2)
    replica, seen = Replica(Log()), []
    run(replica, "JSON.SET k $ [" + ",".join(["1,[]"] * 500) + "]")
    context = replica.machine.context
    context.rows.on_progress, context.rows.steps_left = seen.append, 0
    context.execute(context, words(f"JSON.{text}"))
    assert len(seen) >= 7


@pytest.mark.parametrize(
    "text", ["NUMPOWBY k $.a[*] 2", "MSET" + " k $.b 1" * 100], ids=["powers of integers", "paths of one key"]
)
def test_cheap_work_is_not_counted_as_costly(text):
    replica = Replica(Log(), limits=StoreLimits(encodings={**ENCODING_LIMITS, ELEMENTS_SETTING: 10_000}))
    run(replica, f'JSON.SET k $ {{"a":[{"2," * 100}"{"x" * 10_000}"]}}')
    context = replica.machine.context
    assert not context.execute(context, words(f"JSON.{text}")).startswith(b"-")


def random_value(generator, depth):
    children = [random_value(generator, depth - 1) for _ in range(generator.randint(1, 3))] if depth else []
    if not depth or (depth < 4 and generator.random() < 0.2):
        return generator.randrange(3)
    return children if generator.random() < 0.5 else dict(zip("abc", children, strict=False))


def replaced(value, places, new, place=()):
    """Return a value with `new` at the `places`, or without them for None, and how many it has reached."""
    if place in places:
        return new, 1
    if isinstance(value, int):
        return value, 0
    children = value if isinstance(value, dict) else dict(enumerate(value))
    results = {step: replaced(child, places, new, (*place, step)) for step, child in children.items()}
    kept = {step: child for step, (child, _) in results.items() if child is not None}
    return kept if isinstance(value, dict) else [*kept.values()], sum(count for _, count in results.values())


@pytest.mark.parametrize("path", ["$..a", "$..[0,-1]", "$.*..[1,'b',0,1]", "$..*[::2]", "$..[?@.a]..*"])
def test_overlapping_matches_are_set_and_removed_as_in_a_model(path):
    replica, generator = Replica(Log()), random.Random(path)
    for _ in range(25):
        document = random_value(generator, 4)
        places = {node.location for node in jsonpath_rfc9535.find(path, document)}
        create = "JSON.SET k $ " + json.dumps(document).replace(" ", "")
        *_, text = run(replica, create, f"JSON.SET k {path} [9] XX", "JSON.GET k")
        assert json.loads(text) == replaced(document, places, [9])[0]
        _, count, text = run(replica, create, f"JSON.DEL k {path}", "JSON.GET k")
        rest, removed = replaced(document, places, None)
        assert (text and json.loads(text), count) == (rest or None, removed)


def test_document_of_one_piece_is_built_like_any_sequence():
    context = with_document().machine.context
    direct = stored.from_text(context, DOCUMENT)
    filled = new_value(direct.kind, context.rows).fill(([], [DOCUMENT]))
    for part in (Value.record, len, attrgetter("weight", "charged_weight", "epoch")):
        assert part(direct) == part(filled)


def test_power_does_not_depend_on_the_decimal_context():
    with decimal.localcontext(prec=3, rounding=decimal.ROUND_UP) as context:
        context.traps[decimal.FloatOperation] = context.traps[decimal.Inexact] = True
        assert run(with_document(), "JSON.NUMPOWBY k o.n 0.5") == [b"1.5811388300841898"]


def test_document_in_many_pieces_survives_flushes_snapshots_and_restarts(monkeypatch):
    monkeypatch.setattr(stored, "PIECE_BYTES", 5)
    log, generator, model = Log(), random.Random(1), []
    replica = Replica(log, limits=SMALL)
    run(replica, "JSON.SET k $ []")
    for step in range(150):
        if generator.random() < 0.7:
            model.append("é" * generator.randrange(9))
            run(replica, f'JSON.ARRAPPEND k $ "{model[-1]}"')
        else:
            del model[:2]
            run(replica, "JSON.ARRTRIM k $ 2 -1")
        if step % 7 == 0:
            replica.flush()
            replica.sync()
            replica.crash()
        text, size = run(replica, "JSON.GET k", "JSON.DEBUG MEMORY k")
        assert (json.loads(text), size) == (model, len(text))
    replica.flush()
    other = Replica(log, limits=SMALL)
    other.copy_from(replica)
    assert json.loads(run(other, "JSON.GET k")[0]) == model
