"""The generator covers the command table, and its steps can be saved and replayed."""

import re
from collections import defaultdict

import msgspec
import pytest

from comity.replica import SeededRng
from comity.simulator.commands.steps import Once, Pipeline, Step, Transaction, command, rounds, wire
from comity.simulator.commands.text import show
from comity.store.command_table import arity_fits
from comity.store.introspection import syntax
from comity_selftest.commands import forms
from comity_selftest.commands.generator import Features, Generator
from comity_selftest.commands.shrinking import smaller
from comity_selftest.commands.values import Values

SWITCHES = [field.name for field in msgspec.structs.fields(Features) if field.type is bool]
EVERYTHING = Features(types=tuple(forms.KEY_LETTERS), databases=2, **dict.fromkeys(SWITCHES, True))


def steps_of(seed: int, features: Features, count: int) -> list[Step]:
    generator = Generator(SeededRng(seed, "steps"), features)
    return [generator.step() for _ in range(count)]


@pytest.mark.slow
def test_every_data_command_is_generated_with_all_its_options():
    values = Values(SeededRng(1, "values"), msgspec.structs.replace(EVERYTHING, large=False))
    shared = forms.ANY_TYPE + forms.LISTINGS + forms.FLUSHES + forms.ACROSS_DATABASES
    used = defaultdict(set)
    for kind, candidates in [*forms.BY_TYPE.items(), ("string", shared)]:
        for form in candidates * 200:
            words = values.words(form, kind)
            assert arity_fits(forms.DATA_COMMANDS[form.name], len(words)), words
            used[form.name].update(words)
    wanted = {
        (name, word)
        for name, entry in forms.DATA_COMMANDS.items()
        for word in (name, *re.findall(r"\b[A-Z][A-Z0-9]+\b", entry.syntax))
    }
    assert sorted((name, word) for name, word in wanted if word not in used[name]) == []


def test_argument_without_values_is_an_error():
    with pytest.raises(KeyError, match="colour"):
        Values(SeededRng(1, "values"), EVERYTHING).words(
            forms.Form("GET", syntax.parse("key colour")), "string"
        )


def test_all_features_yield_every_kind_of_step_and_survive_json():
    steps = steps_of(1, EVERYTHING, 400)
    assert {type(step) for step in steps} == set(Step.__args__)
    assert msgspec.json.decode(msgspec.json.encode(steps), type=list[Step]) == steps
    assert steps == steps_of(1, EVERYTHING, 400)


def test_no_features_yield_only_plain_commands():
    names = {words[0].upper().decode() for words in wire(Pipeline(tuple(steps_of(1, Features(), 500))))}
    assert names <= forms.DATA_COMMANDS.keys() - {"EXPIRE", "SETEX", "MOVE", "KEYS", "FLUSHALL"}


@pytest.mark.slow
def test_commands_and_options_can_be_left_out():
    features = Features(without=frozenset({"GET", "SET NX"}))
    commands = [step.words for step in steps_of(1, features, 2000)]
    assert [words for words in commands if words[0] == "GET" or (words[0] == "SET" and "NX" in words)] == []


def test_once_wraps_only_the_exec_of_a_transaction():
    step = Once(Transaction((command("INCR", "k"),), watched=("k",)), "me", 7)
    assert [[b" ".join(words) for words in part] for part in rounds(step)] == [
        [b"WATCH k"],
        [b"MULTI", b"INCR k", b"CLIENT ONCE me 7 EXEC"],
    ]


def test_shrinking_keeps_only_the_command_that_matters():
    steps = steps_of(2, EVERYTHING, 10)
    steps.insert(4, Pipeline((steps[0], Transaction((command("GET", "s0"), command("NEEDLE"))))))
    while simpler := next(
        (each for each in smaller(steps) if [b"NEEDLE"] in wire(Pipeline(tuple(each)))), None
    ):
        steps = simpler
    assert list(map(show, steps)) == ["NEEDLE"]
