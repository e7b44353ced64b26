"""`make guards` plants the mutant that it names, and counts only real catches."""

import ast
import builtins
import json
import re
from collections import Counter

import pytest
from tools.guards import areas, forks, generated, mutants, samples, shares, switches, trial

SOURCE = """
def vote(term, voted, name=None):
    if term < 5 or voted:
        return name or "refused"
    return term < 9 and "granted"
"""


def ids_of(source):
    return {each.text: each.id for each, _ in mutants.find(ast.parse(source), "vote.py", ["condition"])}


@pytest.fixture
def planted():
    """Compile all mutants of a source into it, and return its names."""
    before = set(vars(builtins))

    def plant(source, is_on):
        ids, scope = {each.id for each, _ in mutants.find(ast.parse(source), "vote.py")}, {}
        exec(switches.with_switches(source, "vote.py", ids), scope)
        switches.set_switch(is_on)
        return scope

    yield plant
    for name in set(vars(builtins)) - before:
        delattr(builtins, name)


@pytest.mark.parametrize(
    ("text", "results"),
    [
        (None, ["refused", "refused", False]),
        ("term < 5 or voted", ["granted", "granted", False]),
        ("term < 5", ["granted", "refused", False]),
        ("voted", ["refused", "granted", False]),
        ("term < 9", ["refused", "refused", "granted"]),
    ],
)
def test_only_the_named_condition_is_disabled(text, results, planted):
    scope = planted(SOURCE, lambda name: name == ids_of(SOURCE).get(text))
    assert [scope["vote"](*each) for each in [(1, False), (6, True), (9, False)]] == results


LOG = """
class Log:
    def __init__(self):
        self.items, self.cache = [], {1: 1}
        self.commit = 0

    def add(self, index: int, leader_index: int, now_ns: int):
        "A docstring."
        size = 0
        size += 2
        self.items.append(size)
        self.commit = index
        del self.cache[1]
        return index < 5, min(now_ns, 7), now_ns - 1, abs(leader_index)
"""
INTACT = {"items": [2], "cache": {}, "commit": 5, "result": (False, 7, 8, 6)}
CHANGES = {
    ("size += 2", "pass"): {"items": [0]},
    ("self.items.append(size)", "pass"): {"items": []},
    ("self.commit = index", "pass"): {"commit": 0},
    ("del self.cache[1]", "pass"): {"cache": {1: 1}},
    ("index < 5", "index <= 5"): {"result": (True, 7, 8, 6)},
    ("index", "leader_index"): {},
    ("min(now_ns, 7)", "max(now_ns, 7)"): {"result": (False, 9, 8, 6)},
    ("now_ns - 1", "now_ns"): {"result": (False, 7, 9, 6)},
    ("leader_index", "index"): {"result": (False, 7, 8, 5)},
}


def changes_of(source):
    return {each.id: (each.text, each.change) for each, _ in mutants.find(ast.parse(source), "vote.py")}


@pytest.mark.parametrize("change", [None, *CHANGES])
def test_only_the_named_operand_or_statement_changes(change, planted):
    changes = changes_of(LOG)
    assert set(changes.values()) == set(CHANGES)
    log = planted(LOG, lambda name: changes[name] == change)["Log"]()
    result = log.add(5, 6, 9)
    assert vars(log) | {"result": result} == INTACT | CHANGES.get(change, {})


def test_mutant_is_triggered_only_if_it_would_differ(planted):
    triggered = []
    planted(LOG, triggered.append)["Log"]().add(0, 0, 7)
    texts = {changes_of(LOG)[name][0] for name in triggered}
    assert texts == {"size += 2", "self.items.append(size)", "del self.cache[1]", "now_ns - 1"}


@pytest.mark.parametrize(
    "body",
    [
        "logger.info(self.size + 1)",
        "self.context.log_event('full')",
        "self.metrics.reads += 1",
        "self.size, rest = self.split()",
        "self.send(size := 3)",
        "raise ValueError(self.size + 1)",
        "yield abs(last_index); first_index = 0",
    ],
)
def test_reports_and_names_that_would_be_undefined_are_not_mutated(body):
    assert changes_of(f"def step(self, last_index: int):\n    {body}") == {}


def population():
    return [
        mutants.Mutant(f"{kind}{number}", kind, "protocols/raft/core.py", 1, "step", "x", "y")
        for kind in mutants.KINDS
        for number in range(100)
    ]


def test_draw_takes_its_share_of_each_kind():
    drawn = samples.draw(population(), 1, 60)
    assert Counter(each.kind for each in drawn) == {"condition": 30, "operand": 15, "statement": 15}
    assert drawn == samples.draw(population()[::-1], 1, 60) != samples.draw(population(), 2, 60)


def test_run_needs_all_labels_which_then_cannot_change(tmp_path):
    def label(*given):
        path = samples.labels_path(tmp_path, 1)
        rows = zip(json.loads(path.read_text()), given, strict=True)
        path.write_text(json.dumps({name: {"label": each, "reason": "A reason."} for name, each in rows}))
        return [each["label"] for each in samples.labelled(tmp_path, 1)["mutants"]]

    samples.create(tmp_path, 1, 2, population(), {})
    with pytest.raises(SystemExit, match="needs a reason"):
        label("service", "")
    assert label("data", "harmless") == ["data", "harmless"]
    with pytest.raises(SystemExit, match="was labelled data"):
        label("harmless", "harmless")
    with pytest.raises(SystemExit, match="drawn already"):
        samples.create(tmp_path, 1, 2, population(), {})


def test_generators_take_turns_and_frequent_triggers_come_first():
    def record(name, cpu_s, counts):
        return {"runs": [forks.Run(f"{name}{n}", "passed", cpu_s, [], "", {"condition0": n}) for n in counts]}

    records = [record("cheap", 0.01, range(10, 30)), record("slow", 2, [1, 90]), {"runs": []}]
    order = list(trial.generated_candidates(population()[0], records))
    assert (order[:3], order[-1]) == (["cheap29", "cheap28", "slow90"], "slow1")


def test_ids_survive_other_edits():
    edited = SOURCE.replace("    if", "    if term is None:\n        return\n    if")
    assert ids_of(SOURCE).items() < ids_of(edited).items()


def test_every_named_module_exists():
    patterns = [each for each in " ".join(areas.MODULES.values()).split() if each.count("*") < 2]
    assert [each for each in patterns if not areas.matching(areas.SOURCE, each)] == []


@pytest.mark.parametrize(
    ("mutated", "intact", "triggered", "limit_s", "status"),
    [
        ("failed", "passed", ["id"], 9, "caught"),
        ("hung", "passed", [], 9, "hung"),
        ("failed", "failed", ["id"], 9, "survived"),
        ("passed", "passed", [], 9, "never triggered"),
        ("passed", "passed", ["id"], 1, "out of time"),
    ],
)
def test_catch_needs_a_test_that_otherwise_passes(mutated, intact, triggered, limit_s, status, monkeypatch):
    def run(tests, disabled, *_):
        return [forks.Run(next(iter(tests)), mutated if disabled else intact, 1, triggered)]

    monkeypatch.setattr(forks, "run", run)
    assert trial.verdict("id", {"a": 1, "b": 1}, limit_s)["status"] == status


def test_each_generator_names_one_test():
    for file, words, _ in generated.GENERATORS:
        source = (areas.ROOT / f"tests/{file}.py").read_text()
        assert len(re.findall(rf"(?m)^(def test_\w*{words}|{words} = )", source)) == 1, (file, words)


def test_run_is_repeated_only_if_it_has_failed_or_the_code_has_changed(tmp_path, monkeypatch):
    def measure(code, mutant="id", keep=False):
        started = []

        def run(tests, _):
            started.extend(tests)
            return [forks.Run(name, name, 1, [f"in {name}"]) for name in tests]

        monkeypatch.setattr(forks, "run", run)
        monkeypatch.setattr(generated, "_code_digest", lambda _: code)
        runs, _ = generated.measure({"lives": ["passed", "failed"]}, [mutant], tmp_path, 1, code, keep)
        assert (len(runs), shares.triggered_by(runs)) == (2, {"in passed"})
        return started

    monkeypatch.setattr(forks, "in_parallel", lambda work, tasks, _: [work(*task) for task in tasks])
    assert [measure(code) for code in "aab"] == [["passed", "failed"], ["failed"], ["passed", "failed"]]
    assert measure("c", keep=True) == ["failed"]
    assert measure("c", "another", keep=True) == ["passed", "failed"]


@pytest.mark.parametrize(("triggered", "total", "falls"), [(700, 1000, 0), (699, 1000, 1), (705, 1010, 1)])
def test_share_falls_once_it_is_below_its_published_percentage(triggered, total, falls):
    before = {"areas": {"Raft": {"triggered": 705, "conditions": 1000}}}
    after = {"areas": {"Raft": {"triggered": triggered, "conditions": total}}}
    assert shares.falls(before, after) == ["Raft fell from 70 % to 69 %"] * falls
