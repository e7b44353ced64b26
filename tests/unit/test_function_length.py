"""No function in the source has more than 70 lines, apart from the listed ones, which may not grow."""

import ast
import re
from functools import cache
from pathlib import Path

import pytest

PACKAGES = [Path(__file__).parents[2] / "src" / name for name in ("comity", "comity_selftest")]
MAX_LINES = 70
"""Counted from `def` to the last statement, with the docstring and nested functions."""
EXCEPTIONS = {
    "checkers/inputs/edn.py:EdnReader._parse_line": 74,
    "checkers/linearizability/__init__.py:explain_violation": 117,
    "checkers/linearizability/search.py:_Search.enter_configuration": 74,
    "checkers/linearizability/sequential.py:_Search._attempt": 109,
    "checkers/registers/sequential.py:search": 91,
    "cli/chaos.py:chaos": 156,
    "cli/chaos.py:_Run.execute": 94,
    "cli/check.py:check": 81,
    "cli/diff.py:diff": 73,
    "cli/explore.py:explore": 126,
    "cli/import_data.py:import_": 109,
    "cli/lab.py:run_flp": 74,
    "cli/measure.py:measure": 100,
    "cli/restore.py:restore": 127,
    "cli/serve.py:serve": 171,
    "cli/simulate.py:simulate": 151,
    "cli/status.py:status": 76,
    "cli/up.py:up": 129,
    "cli/workbench.py:run": 90,
    "measure/results.py:summarise": 77,
    "node/assemble.py:Components._build_commands": 98,
    "node/assemble.py:Components._peer_handlers": 101,
    "node/control/migration/worker.py:MigrationWorker.__init__": 75,
    "node/control/reconciler.py:CatalogueReconciler.adopt_catalogue": 90,
    "node/dispatch/proxy_server.py:ProxyServer._execute": 87,
    "node/runtime/context.py:NodeContext.__init__": 136,
    "node/txn/execute/replica.py:ReplicaExecutor._speculate": 83,
    "ops/deploy/install.py:plan_install": 79,
    "rounds/plan.py:generated_case": 75,
    "rounds/simulation.py:RoundsSimulation._run_round": 72,
    "store/search/create_syntax.py:parse_definition": 76,
    "store/state/context.py:CommandContext.__init__": 81,
}
"""The most lines that each long function may have. Only lower these numbers, or remove entries."""

MAY_BE_LONG = re.compile(rf"\n( *+)(?:async )?def .*\n(?:(?!\1(?:async def|def|class) ).*\n){{{MAX_LINES}}}")
"""A function that no sibling follows soon. Parsing only the files that have one saves most of the time."""


def lengths(parent, prefix=""):
    for node in ast.iter_child_nodes(parent):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            yield prefix + node.name, node.end_lineno - node.lineno + 1
        elif isinstance(node, ast.ClassDef):
            yield from lengths(node, f"{prefix}{node.name}.")
        elif not isinstance(node, ast.expr):
            yield from lengths(node, prefix)


def long_functions_in(text):
    if not MAY_BE_LONG.search("\n" + text):
        return {}
    return {name: lines for name, lines in lengths(ast.parse(text)) if lines > MAX_LINES}


@cache
def long_functions():
    return {
        f"{path.relative_to(package)}:{name}": lines
        for package in PACKAGES
        for path in sorted(package.rglob("*.py"))
        for name, lines in long_functions_in(path.read_text()).items()
    }


@pytest.mark.slow
def test_no_function_exceeds_its_limit():
    too_long = {name: lines for name, lines in long_functions().items() if lines > EXCEPTIONS.get(name, 0)}
    assert not too_long, f"split these into functions of at most {MAX_LINES} lines"


@pytest.mark.slow
def test_every_exception_is_still_needed():
    assert not EXCEPTIONS.keys() - long_functions().keys(), "remove these from EXCEPTIONS"


@pytest.mark.parametrize(
    ("header", "name"),
    [("def f():", "f"), ("class C:\n  @d\n  async def f():", "C.f"), ("if x:\n  def f():", "f")],
)
def test_function_is_found_from_one_line_over_the_limit(header, name):
    at_limit = header + "\n    def nested(): ..." * (MAX_LINES - 1) + "\n"
    assert long_functions_in(at_limit + "x = 1\n") == {}
    assert long_functions_in(at_limit + "    pass\n") == {name: MAX_LINES + 1}
