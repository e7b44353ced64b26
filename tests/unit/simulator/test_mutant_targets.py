"""Every mutant still changes the code that it means to change.

Mutants name their targets in strings, so a rename can leave one that patches nothing. These checks run no
simulation; `tests/simulation/test_mutants.py` shows that the simulator catches each mutant.
"""

import ast
import functools
import importlib
import inspect
import json
import re
from abc import ABC
from pathlib import Path
from types import CodeType, ModuleType

import pytest

import comity
import comity_selftest.mutants
from comity.protocols.plugins import read
from comity.simulator import mutants
from comity.simulator.coverage import catching_seeds
from comity.simulator.mutants import Mutant, inserted
from comity.simulator.mutants.mutation import StaleTargetError, always, patched_attributes, replacements_of
from comity.simulator.sim_profiles import trial_of

ROOT = Path(__file__).parents[3]
PACKAGE = Path(comity.__file__).parent
SELF_TESTS = Path(comity_selftest.__file__).parent
MUTANTS = mutants.all_mutants()
MUTANT_MODULES = {
    path: f"{package.__name__}.{path.stem}"
    for package in (mutants, comity_selftest.mutants)
    for path in Path(package.__file__).parent.glob("[!_]*.py")
}
PROTOCOL_FILES = [
    path
    for path in sorted([*ROOT.glob("examples/**/*.py"), *PACKAGE.glob("**/skeletons/*.py")])
    if "Mutant(" in path.read_text()
]


@functools.cache
def all_mutants():
    return (*MUTANTS, *(each for path in PROTOCOL_FILES for each in read(str(path)).module.MUTANTS))


def names_in(code):
    """Return the global and attribute names used by a code object or the code nested in it."""
    nested = (names_in(constant) for constant in code.co_consts if isinstance(constant, CodeType))
    return set(code.co_names).union(*nested)


@functools.cache
def product_sources():
    paths = [*PACKAGE.rglob("*.py"), *SELF_TESTS.rglob("*.py"), *PROTOCOL_FILES]
    return [path.read_text() for path in paths if path.parent.name != "mutants"]


def occurs_in_product(text):
    pattern = re.compile(re.escape(text) + r"\b")
    return any(pattern.search(source) for source in product_sources() if text in source)


def is_read_through(module, name):
    """Return whether code looks the name up in this module; a copy imported elsewhere is not replaced."""
    loads = (node for node in ast.walk(ast.parse(inspect.getsource(module))) if isinstance(node, ast.Name))
    return any(node.id == name and isinstance(node.ctx, ast.Load) for node in loads) or occurs_in_product(
        f"{module.__name__.rpartition('.')[2]}.{name}"
    )


def accepts_calls_of(replacement, original):
    parameters = inspect.signature(original).parameters.values()
    positional = [None for each in parameters if each.kind <= each.POSITIONAL_OR_KEYWORD]
    keywords = {each.name: None for each in parameters if each.kind is each.KEYWORD_ONLY}
    try:
        inspect.signature(replacement).bind(*positional, **keywords)
    except TypeError:
        return False
    return True


def defects(owner, name, value):
    """Yield the reasons why replacing an existing attribute would not have the intended effect."""
    original = inspect.getattr_static(owner, name)
    if value is original:
        yield "is replaced by itself"
    if isinstance(owner, ModuleType):
        if not is_read_through(owner, name):
            yield "is never looked up in this module"
    elif not name.startswith("__"):
        function = getattr(original, "fget", None) or getattr(original, "__func__", original)
        if inspect.isfunction(function) and function.__name__ not in (name, "<lambda>"):
            yield f"is only an alias of {function.__name__}"
        elif not occurs_in_product(f".{name}"):
            yield "is never used"
        if getattr(original, "__isabstractmethod__", False):
            yield "is abstract, so every subclass overrides it"
    if inspect.isfunction(original) and inspect.isfunction(value) and not accepts_calls_of(value, original):
        yield "takes other arguments than its replacement"
    if inspect.isfunction(original) and inspect.isfunction(value):
        # Callers pass optional parameters by keyword.
        pairs = zip(
            *(inspect.signature(each).parameters.values() for each in (original, value)), strict=False
        )
        for ours, theirs in pairs:
            optional = ours.default is not ours.empty and theirs.default is not theirs.empty
            if optional and ours.name != theirs.name:
                yield f"has the parameter {ours.name}, which its replacement calls {theirs.name}"
    if inspect.isclass(original) and inspect.isclass(value):
        methods = {key: each for key, each in vars(value).items() if inspect.isfunction(each)}
        helpers = set().union(*(names_in(each.__code__) - {key} for key, each in methods.items()))
        for method in sorted(methods.keys() - helpers):
            if not hasattr(original, method):
                yield f"is replaced by a class whose method {method} overrides nothing"


def problems_of(replacements):
    try:
        with patched_attributes(replacements):
            pass
    except StaleTargetError as error:
        return [str(error)]
    return [f"{each[0].__name__}.{each[1]} {defect}" for each in replacements for defect in defects(*each)]


@pytest.mark.slow
def test_every_mutant_replaces_something_that_is_used():
    assert len(all_mutants()) >= len(MUTANTS) + len(PROTOCOL_FILES) > len(MUTANTS)
    assert [each.name for each in all_mutants() if not each.replacements] == []
    problems = [
        f"{each.name}: {text}" for each in all_mutants() for text in problems_of(replacements_of(each))
    ]
    assert problems == []


def test_every_module_of_mutants_is_registered():
    for name in MUTANT_MODULES.values():
        module = importlib.import_module(name)
        assert {each.name for each in getattr(module, "MUTANTS", ())} <= {each.name for each in MUTANTS}


@pytest.mark.slow
def test_mutants_name_existing_trials_and_lies():
    for mutant in MUTANTS:
        assert trial_of(mutant.trial or mutant.protocol)
        assert all(any(f'"{lie}"' in text for text in product_sources()) for lie in mutant.lies), mutant.name


def test_every_mutant_has_a_recorded_seed_and_no_other_name_has():
    assert sorted(catching_seeds()) == sorted(each.name for each in MUTANTS), "run make mutants"


def test_mutants_have_unique_names_and_name_the_rule_they_break():
    assert len({each.name for each in MUTANTS}) == len(MUTANTS) >= 100
    assert all(each.wrong and each.rule for each in MUTANTS)


def test_unknown_mutant_name_raises():
    with pytest.raises(KeyError, match="unknown mutant 'nobody'"):
        mutants.mutant_named("nobody")


@pytest.mark.slow
def test_mutants_assign_only_attributes_that_the_product_has():
    """An assignment to a renamed attribute would create a new one, which nothing reads."""
    unknown = []
    for path in MUTANT_MODULES:
        attributes = [
            each for each in ast.walk(ast.parse(path.read_text())) if isinstance(each, ast.Attribute)
        ]
        unknown += [
            f"{path.name}:{each.lineno}: {each.attr}"
            for each in attributes
            if isinstance(each.ctx, ast.Store) and not occurs_in_product(f".{each.attr}")
        ]
    assert unknown == []


def literal_replacements(path):
    """Yield the resolved (owner, name) pairs in the file's calls of `patched_attributes` and `Mutant`."""
    tree = ast.parse(path.read_text())
    imports = {
        alias.asname or alias.name: (node.module, alias.name)
        for node in ast.walk(tree)
        if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("comity")
        for alias in node.names
    }
    for call in ast.walk(tree):
        if isinstance(call, ast.Call) and ast.unparse(call.func) in ("patched_attributes", "Mutant"):
            for node in ast.walk(call):
                match node:
                    case ast.Tuple([ast.Name(owner), ast.Constant(str(name)), _]) if owner in imports:
                        module, attribute = imports[owner]
                        yield getattr(__import__(module, fromlist=[attribute]), attribute), name


def test_replacements_written_in_tests_have_targets():
    paths = [path for path in (ROOT / "tests").rglob("*.py") if "mutants" in path.read_text()]
    replacements = tuple((*each, always(None)) for path in paths for each in literal_replacements(path))
    assert replacements
    assert problems_of(replacements) == []


class Parent(ABC):  # noqa: B024 - has ABCMeta, whose attributes are no targets
    optional = None

    def step(self, now):
        return "original"

    old_step = step

    def method_without_callers(self):
        pass


class Child(Parent):
    pass


class Misspelled(Parent):
    def stepp(self, now):
        pass


class Holder:
    log_type = Parent


@pytest.mark.parametrize(("owner", "name"), [(Child, "gone"), (Child, "register"), (json, "gone")])
def test_missing_target_raises_and_replaces_nothing(owner, name):
    with (
        pytest.raises(StaleTargetError, match=name),
        patched_attributes(((Parent, "step", 1), (owner, name, 2))),
    ):
        pass
    assert Child().step(0) == "original"
    assert name not in vars(owner)


def test_unaudited_class_without_a_check_raises():
    mutant = Mutant(name="m", wrong="", rule="", replacements=(), unaudited=Child)
    with pytest.raises(StaleTargetError, match=r"Child\.check"), inserted(mutant):
        pass


def test_inherited_repeated_and_none_attributes_are_restored():
    with patched_attributes(
        ((Child, "step", always(1)), (Child, "step", always(2)), (Parent, "optional", 3))
    ):
        assert (Child().step(0), Parent().step(0), Parent.optional) == (2, "original", 3)
    assert "step" not in vars(Child)
    assert Parent.optional is None


def test_failed_assignment_undoes_earlier_replacements():
    with pytest.raises(TypeError), patched_attributes(((Parent, "step", 1), (int, "real", 2))):
        pass
    assert Parent().step(0) == "original"


@pytest.mark.parametrize(
    ("replacement", "problem"),
    [
        ((Parent, "step", Parent.step), "replaced by itself"),
        ((Parent, "old_step", always(1)), "only an alias of step"),
        ((Parent, "method_without_callers", always(1)), "never used"),
        ((Parent, "step", lambda self: 1), "other arguments"),
        ((Holder, "log_type", Misspelled), "stepp overrides nothing"),
        ((mutants, "inserted", always(1)), "never looked up"),
    ],
)
def test_ineffective_replacement_is_reported(replacement, problem):
    assert problem in " ".join(problems_of((replacement,)))
