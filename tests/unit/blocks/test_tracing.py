"""Traces: nesting, W3C headers, bounds, and the printed tree."""

import asyncio
import copy
import dataclasses
import itertools
import json
import math
import pickle
import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context

import pytest

from comity.blocks import Trace

TRACE_ID, SPAN_ID = "1234567890abcdef1234567890abcdef", "00000000000000a1"
PARENT = f"00-{TRACE_ID}-{SPAN_ID}-01"


def parents(trace):
    names = {span.span_id: span.operation for span in trace.spans}
    return {span.operation: names.get(span.parent_id) for span in trace.spans}


def test_printed_tree_has_durations_attributes_and_errors():
    trace = Trace("order-1", clock=itertools.count().__next__)
    with trace.span("checkout", user="ann lee", items=2):
        with pytest.raises(KeyError), trace.span("reserve stock"):
            raise KeyError("pen")
        trace.add_span("parse", 0.25, 0.5)
        assert str(trace).splitlines()[1].split()[:2] == ["open", "checkout"]
    assert str(trace).splitlines() == [
        "trace order-1",
        "   3000.00 ms  checkout  user='ann lee' items=2",
        "    250.00 ms    parse",
        "   1000.00 ms    reserve stock  FAILED \"KeyError: 'pen'\"",
    ]


@pytest.mark.parametrize("seed", range(10))
def test_generated_nesting_of_two_traces_in_tasks_matches_the_call_tree(seed):
    draw, names = random.Random(seed), map(str, itertools.count())
    expected, failed = {Trace(): {}, Trace(): {}}, set()

    async def call(innermost, depth):
        trace, name = draw.choice(list(expected)), next(names)
        expected[trace][name] = innermost.get(trace)
        before = Trace.current()
        with suppress(OSError), trace.span(name):
            calls = [
                call(innermost | {trace: name}, depth + 1) for _ in range(draw.randint(1, 2) * (depth < 4))
            ]
            if calls and draw.random() < 0.5:
                await calls.pop()
            await asyncio.gather(*calls)
            assert Trace.current() is trace
            if draw.random() < 0.3:
                failed.add(name)
                raise OSError
        assert Trace.current() is before

    asyncio.run(call({}, 0))
    assert {trace: parents(trace) for trace in expected} == expected
    assert {span.operation for trace in expected for span in trace.spans if span.error == "OSError"} == failed


def test_thread_continues_a_span_through_its_context_or_parent():
    trace = Trace()

    def work(name, **options):
        with trace.span(name, **options):
            pass

    with ThreadPoolExecutor(2) as threads, trace.span("root") as root:
        threads.submit(copy_context().run, work, "copied").result()
        threads.submit(work, "given", parent=root).result()
    assert parents(trace) == {"root": None, "copied": "root", "given": "root"}


@pytest.mark.parametrize("where", ["inside", "after", "elsewhere"])
def test_generator_that_ends_out_of_order_leaves_no_trace_active(where):
    trace = Trace()

    def rows():
        with trace.span("rows"):
            yield

    with trace.span("root"):
        next(generator := rows())
        with trace.span("consumer"):
            if where == "inside":
                generator.close()
            elif where == "elsewhere":
                copy_context().run(generator.close)
    generator.close()
    assert Trace.current() is None
    assert [(span.error, span.end_time is None) for span in trace.spans] == [(None, False)] * 3


@pytest.mark.parametrize(
    ("header", "flags"),
    [
        (PARENT, "01"),
        (f" \t{PARENT} ", "01"),
        (PARENT[:-2] + "00", "00"),
        (PARENT[:-2] + "ff", "03"),
        ("cc" + PARENT[2:] + "-more", "01"),
    ],
)
def test_valid_traceparent_is_continued_as_version_0_with_known_flags(header, flags):
    trace = Trace.from_headers({"TraceParent": header})
    with trace.span("work") as span:
        assert trace.headers() == {"traceparent": f"00-{TRACE_ID}-{span.span_id}-{flags}"}
    assert span.parent_id == SPAN_ID


@pytest.mark.parametrize(
    "headers",
    [
        [],
        [None],
        [PARENT, PARENT],
        [PARENT.upper()],
        [PARENT + "-more"],
        [PARENT + "\n"],
        [PARENT[:-1]],
        ["ff" + PARENT[2:]],
        ["cc" + PARENT[2:] + "more"],
        [PARENT.replace(TRACE_ID, "0" * 32)],
        [PARENT.replace(SPAN_ID, "0" * 16)],
    ],
)
def test_invalid_traceparent_starts_a_new_trace_without_its_tracestate(headers):
    trace = Trace.from_headers([("tracestate", "a=1"), *(("traceparent", each) for each in headers)])
    assert trace.trace_id != TRACE_ID
    assert list(trace.headers()) == ["traceparent"]


@pytest.mark.parametrize(
    ("received", "sent"),
    [
        (["a=1 ,\t, t@v= x", "b=2"], "a=1,t@v= x,b=2"),
        (["a=1,a=2"], "a=1"),
        ([""], None),
        (["a=1,B=2"], None),
        (["a="], None),
        (["a=b=c"], None),
        (["a=1\r\nx: y"], None),
        (["a=" + "x" * 257], None),
        ([f"k{number}=1" for number in range(33)], None),
    ],
)
def test_tracestate_is_passed_on_only_if_valid(received, sent):
    pairs = [(b"traceparent", PARENT.encode()), *((b"tracestate", each.encode()) for each in received)]
    assert Trace.from_headers(pairs).headers().get("tracestate") == sent


@pytest.mark.parametrize("name", ["order 1", "0" * 32, TRACE_ID.upper(), "\ud800"])
def test_any_trace_id_gives_valid_headers(name):
    assert Trace(name).trace_id == name
    assert len({Trace.from_headers(Trace(name).headers()).trace_id for _ in range(2)}) == 1


def test_seed_repeats_ids_but_not_those_of_the_caller():
    first, second = Trace(seed=1), Trace(seed=1)
    assert first.headers() == second.headers()
    service = Trace.from_headers(first.headers(), seed=1)
    assert len({each.add_span("work", 0, 0).span_id for each in (second, service) for _ in range(5)}) == 10


@pytest.mark.parametrize("text", [" a", "a\nb", "a\r", "\x1b[2K", "a\x85", "a\u2028", "\u202ea", "\ud800"])
def test_text_cannot_forge_a_line_or_a_level(text):
    trace = Trace(text)
    with pytest.raises(OSError), trace.span(text, **{text: text}):  # noqa: PT011
        raise OSError(text)
    _, line = lines = str(trace).split("\n")
    assert all(each.isprintable() for each in [*lines, repr(trace)])
    assert not line.partition(" ms  ")[2].startswith(" ")


def test_spans_and_text_are_bounded():
    trace = Trace(max_spans=2)
    for _ in range(3):
        with trace.span("x" * 5000, body=b"x" * 5000) as span:
            trace.add_span("child", 0, 1, parent=span)
    first, _ = trace.spans
    assert (len(first.operation), len(first.attributes["body"]), trace.dropped) == (1000, 1000, 4)
    assert str(trace).endswith("dropped beyond max_spans: 4")


def test_exception_without_a_text_is_recorded_and_reaches_the_caller():
    class BrokenError(Exception):
        __str__ = None

    with pytest.raises(BrokenError), Trace().span("work") as span:
        raise BrokenError
    assert span.error.startswith("BrokenError")


def test_clock_that_steps_back_gives_no_negative_duration():
    with Trace(clock=[1, 2].pop).span("work") as span:
        pass
    assert span.duration_s == 0


@pytest.mark.parametrize(
    "duplicate", [copy.copy, copy.deepcopy, lambda trace: pickle.loads(pickle.dumps(trace))]
)
def test_copy_has_equal_spans_and_is_independent(duplicate):
    trace = Trace()
    span = trace.add_span("work", 1, 2, rows={1})
    other = duplicate(trace)
    assert (other.trace_id, other.spans) == (trace.trace_id, [span])
    other.add_span("more", 2, 3, parent=span)
    assert trace.spans == [span]
    assert type(span)(**json.loads(json.dumps(dataclasses.asdict(span)))) == span


@pytest.mark.parametrize(
    ("call", "error", "message"),
    [
        (lambda: Trace(7), TypeError, "trace_id"),
        (lambda: Trace(""), ValueError, "trace_id"),
        (lambda: Trace(PARENT), ValueError, "from_headers"),
        (lambda: Trace(max_spans=0), ValueError, "max_spans"),
        (lambda: Trace(clock=1.0), TypeError, "clock"),
        (lambda: Trace.from_headers(PARENT), TypeError, "headers"),
        (lambda: Trace().add_span("a", 2, 1), ValueError, "before start_time"),
        (lambda: Trace().add_span("a", math.nan, 1), ValueError, "start_time"),
        (lambda: Trace().add_span(1, 2, "a"), TypeError, "end_time"),
        (lambda: Trace().add_span(None, 1, 2), TypeError, "operation"),
        (lambda: Trace().add_span("a", 1, 2, parent="b"), TypeError, "parent"),
        (
            lambda: Trace().add_span("a", 1, 2, parent=Trace().add_span("b", 1, 2)),
            ValueError,
            "another trace",
        ),
        (lambda: Trace().fetch(math.nan), ValueError, "timeout_s"),
    ],
)
def test_wrong_argument_is_rejected(call, error, message):
    with pytest.raises(error, match=message):
        call()
