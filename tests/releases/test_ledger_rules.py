"""Copies of different releases reach the same verdicts, so the rules of `ledger.py` must never change.

`--rewrite` has no effect here. After adding a scenario, record it with `python -m tests.releases.ledger`.
"""

import ast
import inspect
import textwrap

import pytest
from tests.releases.ledger.released import released_output
from tests.releases.ledger.runner import SCRIPTS, ledger, run
from tests.support.ledger_checks import checked_ledgers

RULES = {
    name: each
    for name, each in (vars(ledger) | vars(ledger.Ledger)).items()
    if inspect.isfunction(each)
    and each.__module__ == ledger.__name__
    and name != "check"
    and "__" not in name
}


@pytest.mark.parametrize("name", SCRIPTS)
def test_scenario_has_its_recorded_output(name):
    with checked_ledgers():
        assert "".join(run(SCRIPTS[name])) == SCRIPTS[name]


def test_check_notices_the_report_of_a_member_that_has_left(monkeypatch):
    monkeypatch.setattr(ledger.Ledger, "_drop_reports", lambda *_: None)
    with pytest.raises(AssertionError, match="only members"), checked_ledgers():
        list(run(SCRIPTS["reports"]))


@pytest.mark.slow
def test_recorded_output_is_that_of_the_last_release():
    assert released_output() == SCRIPTS


def source_of(rule):
    return ast.unparse(ast.parse(textwrap.dedent(inspect.getsource(rule))))


def conditions(source):
    """Every expression that is used as a truth value, and each of its parts."""
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.If(test=test) | ast.IfExp(test=test) | ast.While(test=test):
                yield test
            case ast.comprehension(ifs=tests):
                yield from tests
            case ast.BoolOp(values=parts):
                yield from (node, *parts)
            case ast.Compare() | ast.UnaryOp(op=ast.Not()):
                yield node
            case ast.Call(func=ast.Name(id="any" | "all" | "sum"), args=[ast.GeneratorExp(elt=test)]):
                yield from (node, test)


def replaced(source, node, text):
    lines = source.splitlines()
    line = lines[node.lineno - 1]
    lines[node.lineno - 1] = f"{line[: node.col_offset]}({text}){line[node.end_col_offset :]}"
    return "\n".join(lines)


def scenarios_pass_with(rule, source):
    scope = dict(vars(ledger))
    exec(source, scope)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(rule, "__code__", scope[rule.__name__].__code__)
        try:
            return all(
                actual == recorded
                for script in SCRIPTS.values()
                for actual, recorded in zip(run(script), script.splitlines(keepends=True), strict=True)
            )
        except AttributeError, LookupError, RuntimeError, TypeError, ValueError:
            return False


@pytest.mark.slow
@pytest.mark.parametrize("name", RULES)
def test_negating_any_condition_fails_a_scenario(name):
    source = source_of(RULES[name])
    assert scenarios_pass_with(RULES[name], source)
    for node in dict.fromkeys(conditions(source)):
        negation = f"not ({ast.unparse(node)})"
        assert not scenarios_pass_with(RULES[name], replaced(source, node, negation)), negation


@pytest.mark.parametrize(
    ("name", "old", "new"),
    [
        ("_winning_state", "each[1]", "-each[1]"),
        ("_decide_batches", "self._drop_reports(caller)", "pass"),
        ("_winning_reporter", "max(reporters", "max(reversed(reporters)"),
        ("_winning_reporter", "users[versions[caller]]", "0"),
        ("_join", "reports.clear()", "pass"),
        ("_join", "reversed", "list"),
    ],
)
def test_other_order_or_missing_step_fails_a_scenario(name, old, new):
    assert not scenarios_pass_with(RULES[name], source_of(RULES[name]).replace(old, new))
