"""A method's digest changes with what it can run, and with nothing else."""

import itertools
import os
import subprocess
import sys
from types import ModuleType

import pytest
from msgspec import msgpack

from comity.blocks.replicated.code import Code, describe
from comity.blocks.replicated.values import Codec

HEADER = "import collections, contextlib, dataclasses, decimal, enum, functools, msgspec, re, types, typing\n"
DECORATOR = "def d(n):\n return lambda f: lambda *a: f(*a) + n\n"


def load(source, name="bank", path="/app/bank.py"):
    module = ModuleType(name)
    module.__file__ = path
    exec(compile(HEADER + source, path, "exec"), vars(module))
    return module


def method(cls):
    return describe(cls, Codec(cls), ["run"]).methods["run"]


def digest(source, **options):
    return method(load(source, **options).Bank).digest


def bank(result, before="", members=""):
    return f"{before}\nclass Bank:\n def run(self, x): return {result}\n{members}"


# `$` is 1 in one version and 2 in the other.
CHANGED = {
    "constant": bank("x + $"),
    "attribute name": bank("self.a$"),
    "keyword": bank("dict(a$=x)"),
    "nested code": bank("[lambda: y + $ for y in x]"),
    "huge integer": bank("0x$" + "0" * 5000),
    "default": bank("f()", "def f(a=[$]): return a"),
    "keyword default": bank("f()", "def f(*, a=$): return a"),
    "missing global": bank("a1", "a$ = object()"),
    "recursion": bank("f(x)", "def f(x): return g(x)\ndef g(x): return f(x - $)"),
    "closure": bank("f()", DECORATOR + "@d($)\ndef f(): return 0"),
    "decorated": bank("f()", DECORATOR + "@d(0)\ndef f(): return $"),
    "cached": bank("f()", "@functools.cache\ndef f(): return $"),
    "context manager": bank("f()", "@contextlib.contextmanager\ndef f(): yield $"),
    "dispatch": bank("f(x)", "f = functools.singledispatch(lambda x: 0)\nf.register(int, lambda x: $)"),
    "partial": bank("f(x)", "f = functools.partial(round, ndigits=$)"),
    "built-in": bank("f(x)", "f = [0, min, max][$]"),
    "built-in method": bank("f(x)", "f = [0, str.lower, str.upper][$]"),
    "item getter": bank("f(x)", "import operator\nf = operator.itemgetter($)"),
    "bound method": bank("f()", "class A:\n def g(self): return $\nf = A().g"),
    "scalar": bank("rate", "rate = decimal.Decimal($)"),
    "pattern": bank("p", "p = re.compile('$')"),
    "table": bank("RATES", "RATES = {'a': [{$, 'b', 'c'}]}"),
    "cyclic table": bank("A", "A = [$]\nA.append(A)"),
    "mapping proxy": bank("RATES", "RATES = types.MappingProxyType({'a': $})"),
    "handlers": bank("handlers[x]()", "handlers = {'a': [lambda: $]}"),
    "frozen": bank("a", "@dataclasses.dataclass(frozen=True)\nclass A:\n n: int\na = A($)"),
    "frozen struct": bank("a", "class A(msgspec.Struct, frozen=True):\n n: int\na = A($)"),
    "enum": bank("A(x)", "class A(enum.Enum):\n B = $"),
    "set of members": bank("S", "A = enum.Enum('A', 'B C D E')\nS = {A($), A.D, A.E}"),
    "set in code": bank("x in {'a', 'b', 'c', '$'}"),
    "dataclass default": bank("A()", "@dataclasses.dataclass\nclass A:\n n: int = $"),
    "struct default": bank("A()", "class A(msgspec.Struct):\n n: int = $"),
    "tuple default": bank("A()", "class A(typing.NamedTuple):\n n: int = $"),
    "inherited constructor": bank("B()", "class A:\n def __init__(s): s.n = $\nclass B(A): pass"),
    "record method": bank("x.total()", "class A:\n def total(self): return $"),
    "record operator": bank("sorted(x)", "class A:\n def __lt__(self, other): return $"),
    "factory": bank(
        "self.a[x]",
        "class A:\n def __init__(self): self.n = $",
        " def __init__(self): self.a = collections.defaultdict(A)",
    ),
    "class constant": bank("self.RATES", members=" RATES = [$]"),
    "property": bank("self.a", members=" @property\n def a(self): return $"),
    "static method": bank("self.a()", members=" @staticmethod\n def a(): return $"),
    "literal lookup": bank("getattr(self, 'a')()", members=" def a(self): return $"),
    "computed lookup": bank("getattr(self, 'on_' + x)()", members=" def on_a(self): return $"),
    "super": bank("$") + "class Bank(Bank):\n def run(self, x): return super().run(x)",
}
UNCHANGED = {
    "other method": bank("self.a", members=" def b$(self): return $"),
    "other method, literal lookup": bank("getattr(self, 'a', 0)", members=" def b(self): return $"),
    "other method of a record": bank("A()", "class A:\n def b$(self): return $"),
    "other record": bank("x", "@dataclasses.dataclass\nclass A$:\n n$: int = $"),
    "constructor": bank("super().run(x)", members=" def __init__(self): self.a = $"),
    "variable container": bank("seen", "seen = [0] * $"),
    "object": bank("a", "a = types.SimpleNamespace(n=$)"),
    "logger": bank("LOG.info(x)", "import logging\nLOG = logging.getLogger('bank$')"),
    "assigned global": bank("(N, f())", "N = $\ndef f():\n global N\n N += 1"),
    "assigned cell": bank("f()", "def g(n):\n def f():\n  nonlocal n\n  n += 1\n return f\nf = g($)"),
    "combined flags": bank("A(x)", "A = enum.Flag('A', 'B C D')\nA(4 + $)"),
    "used cache": bank("f(x)", "f = functools.cache(lambda x: x)\nf($)"),
}


@pytest.mark.parametrize("case", CHANGED)
def test_change_within_reach_changes_the_digest(case):
    first, second = (CHANGED[case].replace("$", each) for each in "12")
    assert digest(first) == digest("\n\n" + first, name="moved", path="/moved.py") != digest(second)


@pytest.mark.parametrize("case", UNCHANGED)
def test_other_change_keeps_the_digest(case):
    assert digest(UNCHANGED[case].replace("$", "1")) == digest(UNCHANGED[case].replace("$", "2"))


def test_docstring_class_name_and_extending_subclass_keep_the_digest():
    source = "class Bank:\n def run(self):\n  self.a = self.b() + 1\n def b(self): return 2\n"
    assert digest(source) == digest(source.replace("):\n", "):\n  'Run.'\n"))
    assert digest(source) == method(load(source.replace("Bank", "Fund")).Fund).digest
    assert digest(source) == method(load(source + "class Fund(Bank):\n def c(self): pass").Fund).digest


@pytest.mark.parametrize("use", ["import rules\ndef f(): rules.fee()", "def f():\n from rules import fee"])
@pytest.mark.parametrize(
    ("folder", "name", "count"),
    [("app", "bank", 2), ("site-packages", "bank", 1), ("site-packages", "rules.a", 2)],
)
def test_module_counts_unless_it_is_another_installed_package(monkeypatch, use, folder, name, count):
    digests = set()
    for fee, other in ((1, 1), (1, 2), (2, 2)):
        source = f"def fee(): return {fee}\ndef other(): return {other}"
        monkeypatch.setitem(sys.modules, "rules", load(source, "rules", f"/{folder}/rules/__init__.py"))
        digests.add(digest(bank("f()", use), name=name))
    assert len(digests) == count


def test_global_that_is_defined_later_is_noticed():
    module = load(bank("RATE"))
    early = method(module.Bank).digest
    module.RATE = 1
    assert early != method(module.Bank).digest == digest(bank("RATE", "RATE = 1"))


def test_long_chain_of_functions_needs_no_stack():
    source = bank("f()", "f = lambda: $\nfor _ in range(600): f = lambda f=f: f()")
    assert digest(source.replace("$", "1")) != digest(source.replace("$", "2"))


def test_huge_program_is_cut_off_far_from_the_method():
    source = bank("f(), g()", "g = lambda: {}\nf = lambda: {}\nfor _ in range(1100): f = lambda f=f: f()")
    assert digest(source.format(1, 1)) == digest(source.format(1, 2)) != digest(source.format(2, 1))


def test_no_hook_of_a_global_runs():
    calls = []
    names = ("getattribute", "repr", "eq", "hash", "iter", "len", "bool", "call", "get")
    hooks = {f"__{name}__": lambda *_, name=name: calls.append(name) for name in names}
    meta = type("Meta", (type,), hooks)
    bases = (object, dict, list, set, tuple, str, int, ModuleType)
    module = load(bank("(VALUES, values, x.a)"))
    module.VALUES = module.values = [base.__new__(meta("Lazy", (base,), hooks)) for base in bases]
    calls.clear()
    method(module.Bank)
    assert calls == []


@pytest.mark.slow
def test_digest_is_equal_under_another_hash_seed():
    sources = [each.replace("$", "1") for each in CHANGED.values()]
    program = "import runpy, sys; print(list(map(runpy.run_path(sys.argv[1])['digest'], sys.argv[2:])))"
    command = [sys.executable, "-c", program, __file__, *sources]
    output = subprocess.check_output(command, env=os.environ | {"PYTHONHASHSEED": "71"}, text=True)
    assert output.strip() == str(list(map(digest, sources)))


@pytest.mark.parametrize("decorator", ["", "@staticmethod", "@classmethod", "@contextlib.contextmanager"])
def test_stored_method_accepts_the_calls_that_python_does(decorator):
    keywords = [each for count in range(4) for each in itertools.combinations("abc", count)]
    for parameters in ("s", "*r", "s, a, b=1", "s, a, /, b, **k", "s, a=1, /, *r, b", "s, *, a, c=1"):
        cls = load(f"class Bank:\n {decorator}\n def run({parameters}): pass").Bank
        stored = msgpack.decode(msgpack.encode(describe(cls, Codec(cls), ["run"])), type=Code)
        assert (stored.origin, stored.fields) == ("bank", Codec(cls).fields())
        for count, names in itertools.product(range(5), keywords):
            if stored.methods["run"].accepts(count, names):
                cls().run(*range(count), **dict.fromkeys(names))
            else:
                with pytest.raises(TypeError):
                    cls().run(*range(count), **dict.fromkeys(names))
