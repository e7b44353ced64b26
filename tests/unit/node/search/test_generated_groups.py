"""Generated GROUPBY commands, against readers without shortcuts and a model that adds one row at a time."""

import json
import random
from itertools import product

import pytest
from tests.support.memory_client import OK
from tests.support.searching import cluster_with_index

from comity.store.search.aggregation import budget, feed, shortcuts
from comity.store.search.aggregation.loading import Loader
from comity.store.search.aggregation.order import order_of
from comity.store.search.aggregation.reducers import _First
from comity.store.search.aggregation.stages import GroupBy
from comity.store.search.expressions.values import Items, identity_of
from comity.store.state.context import CommandContext

NUMBERS = ["0", "-0", "1", "1.50", "-2.5", "7", "1e3", "inf", "0.1", "1." + "0" * 600]
TEXTS = ["a", "A", "b,c", "a,b,a", "", " 4", "4", "1_0", "nan", "é", "x" * 200, "9" * 309]
ODD_JSON = [None, True, ["a", "b"], [], {"b": 1}]
FIELDS = {"t": "TAG", "s": "TAG SORTABLE", "w": "TEXT", "n": "NUMERIC", "m": "NUMERIC SORTABLE"}
JSON_PATHS = ["$.x", "$.x.b", "$.x[0]", "$['q\"\\n']", "$..b", "$"]
REDUCERS = [
    "COUNT 0",
    *(f"{name} 1 @" for name in ("SUM", "AVG", "MIN", "MAX", "STDDEV", "COUNT_DISTINCT", "TOLIST")),
    "QUANTILE 2 @ 0.5",
    "RANDOM_SAMPLE 2 @ 1000",
    "FIRST_VALUE 1 @",
    "FIRST_VALUE 3 @ BY @",
    "FIRST_VALUE 4 @ BY @ DESC",
]


def hash_commands(rng, key):
    fields = {name: rng.choice(NUMBERS if name in "nm" else TEXTS) for name in rng.sample("tswnmx", 5)}
    if rng.random() < 0.1:
        fields |= {f"filler{number}": "f" * 900 for number in range(10)}
    yield ["HSET", key, *(word for pair in fields.items() for word in pair)]
    if rng.random() < 0.2:
        yield ["HPEXPIRE", key, rng.choice([1, 10**9]), "FIELDS", 1, rng.choice(list(fields))]


def json_commands(rng, key):
    document = {
        name: rng.choice([0, -0.0, 1, 2.5, 7, [3, 1], None] if name in "nm" else TEXTS + ODD_JSON[:4])
        for name in rng.sample("tswnm", 4)
    }
    document |= {name: rng.choice(TEXTS + ODD_JSON * 2) for name in rng.sample(["x", 'q"\n', "y"], 2)}
    yield ["JSON.SET", key, "$", json.dumps(document if rng.random() < 0.95 else [document])]


def with_documents(rng, kind):
    prefix = "$." if kind == "JSON" else ""
    schema = " ".join(f"{prefix}{name} AS {name} {options}" for name, options in FIELDS.items())
    create = f"FT.CREATE i ON {kind} ANALYSIS plain PREFIX 1 o: SCHEMA {schema}"
    cluster, client = cluster_with_index(
        f"KEYSPACE CREATE o SHARDS {rng.choice([1, 3])}", nodes=1, create=create
    )
    commands = json_commands if kind == "JSON" else hash_commands
    client.pipeline(*(each for number in range(150) for each in commands(rng, f"o:{number}")))
    assert client(["ACL", "SETUSER", "flush", "off"]) == OK  # A change of users flushes the cache.
    cluster.run(50)
    client.pipeline(*(each for number in range(0, 170, 9) for each in commands(rng, f"o:{number}")))
    return client


def aggregation(rng, kind):
    words = ["FT.AGGREGATE", "i", rng.choice(["*", "*", "@n:[0 2]", "-@t:{a}", "@m:[7 7] @t:{a}"])]
    names = rng.sample(list(FIELDS), rng.randint(1, 3))
    if rng.random() < 0.6:
        source = rng.choice([*(JSON_PATHS if kind == "JSON" else ["x", "x"]), "__key", *FIELDS])
        words += ["LOAD", 3, source, "AS", "loaded"]
        names.append("loaded")
    if rng.random() < 0.4:
        words += ["LOAD", 2, "t", "n", "FILTER", "exists(@t)&&exists(@n)"]
        words += ["APPLY", rng.choice(["split(@t)", "log(-1)", "1/@n"]), "AS", "made"]
        names += ["made", "made"]
    if rng.random() < 0.2:
        words += rng.choice([["LIMIT", 3, 40], ["SORTBY", 1, f"@{names[0]}", "MAX", 70]])
    grouped = sorted({rng.choice(names) for _ in range(rng.randrange(3))})
    words += ["GROUPBY", len(grouped), *(f"@{name}" for name in grouped)]
    for number, reducer in enumerate(rng.sample(REDUCERS, rng.randrange(5))):
        arguments = [f"@{rng.choice(names)}" if word == "@" else word for word in reducer.split()]
        words += ["REDUCE", *arguments, "AS", f"r{number}"]
    return [*words, "DIALECT", rng.choice([2, 2, 3])]


def one_row_at_a_time(stage, blocks, totals):
    groups = {}
    for block in blocks:
        if not isinstance(block, list):
            yield block
            continue
        for row in block:
            choices = [opened(row.get(slot)) or [None] for slot in stage.slots]
            for values in product(*choices):
                new = values, [each.start() for each in stage.reducers]
                _, accumulators = groups.setdefault(tuple(map(identity_of, values)), new)
                for reducer, accumulator in zip(stage.reducers, accumulators, strict=True):
                    if reducer.slot in row or reducer.takes_missing:
                        value = row.get(reducer.slot)
                        for each in opened(value) if reducer.opens_lists else [value]:
                            accumulator.add(each, row)
    totals.total = len(groups)
    for values, accumulators in groups.values():
        yield dict(enumerate([*values, *(each.result() for each in accumulators)]))


def opened(value):
    return value.values if isinstance(value, Items) else [value]


def add_by_order(first, value, row):
    order = order_of(row, first.by, first.is_descending)
    if not first.order or order < first.order:
        first.order, first.value = order, value


def single_rows(source):
    return ([row] if isinstance(row, dict) else row for row in source.rows())


@pytest.mark.slow
@pytest.mark.ci_cases("0-HASH", "0-JSON", "1-JSON")
@pytest.mark.parametrize("kind", ["HASH", "JSON"])
@pytest.mark.parametrize("seed", range(5))
def test_groups_equal_those_of_the_model(seed, kind, monkeypatch):
    rng = random.Random(seed)
    monkeypatch.setattr(CommandContext, "reclaim_expired_fields", lambda *_: None)
    client = with_documents(rng, kind)
    commands = [aggregation(rng, kind) for _ in range(40)]
    if seed % 2:
        for name in ("MAX_ROWS", "RUN_ROWS", "MAX_BLOCK_BYTES"):
            monkeypatch.setattr(feed, name, rng.randint(30, 90))
        monkeypatch.setattr(budget, "SLICE_WORK", 200)
        monkeypatch.setattr(shortcuts, "MAX_ROW_BYTES", 700)
    if seed != 1:  # Even a short read then runs on a view.
        monkeypatch.setattr("comity.store.values.rows.STEPS_PER_REPORT", 1)
    quick = [client(each, 5000) for each in commands]
    assert sum(isinstance(each, list) and len(each) > 2 for each in quick) > 10
    monkeypatch.setattr(Loader, "_divide_columns", lambda self: ([], self._columns))
    monkeypatch.setattr(feed.Feed, "blocks", single_rows)
    monkeypatch.setattr(GroupBy, "run_on_blocks", one_row_at_a_time)
    monkeypatch.setattr(_First, "add", add_by_order)
    for command, reply in zip(commands, quick, strict=True):
        assert reply == client(command, 5000), command


@pytest.mark.parametrize("write", ["HSET o:1 x", "JSON.SET o:1 $"])
def test_one_long_value_under_many_names_is_refused(write):
    kind, name = ("HASH", "x") if write.startswith("H") else ("JSON", "$.x")
    _, client = cluster_with_index(nodes=1, create=f"FT.CREATE i ON {kind} SCHEMA $.t TAG")
    client([*write.split(), json.dumps({"x": "v" * 200_000})])
    items = [word for number in range(1000) for word in (name, "AS", f"a{number}")]
    assert "LOAD less" in client(["FT.AGGREGATE", "i", "*", "LOAD", len(items), *items], 5000)
