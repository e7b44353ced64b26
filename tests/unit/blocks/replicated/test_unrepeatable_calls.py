"""After a crash, a copy serves the acknowledged values or stops, whatever the size of the state."""

import itertools
import sys
from types import ModuleType

import pytest
from tests.unit.blocks.replicated.modules import Module
from tests.unit.blocks.replicated.reopening import client, copies

from comity.blocks import CopyStoppedError, DivergedError, ReplicatedObject
from comity.blocks.replicated.code import describe, source_of_chance

SHOP = """
import os, random, secrets, logging
from datetime import date
from time import time as now
from random import choice
import pydantic
RNG, IDS, LOG = random.Random(), itertools.count(), logging.getLogger("shop")
def helper(): return time.time_ns()
@dataclass
class Stamped:
    at: object = field(default_factory=datetime.datetime.now)
class Tagged(msgspec.Struct):
    id: object = msgspec.field(default_factory=uuid.uuid4)
class Model(pydantic.BaseModel):
    id: object = pydantic.Field(default_factory=lambda: uuid.uuid4().hex)
class Plain(pydantic.BaseModel, frozen=True):
    tags: list = pydantic.Field(default_factory=list)
class Size(enum.Flag):
    SMALL = 1
{records}
class Root:
    def __init__(self): self.rows, self.rng, self.time = {{}}, random.Random(1), 0
    def fill(self, count): self.rows.update(dict.fromkeys(range(count))); self.rng = None
    def change(self, uuid1=1):
        {change}
"""
ORDER = "@dataclass\nclass Order:\n id: int\n size: int = 1\n"
BY_CHANCE = [
    "time.time()",
    "now()",
    "helper()",
    "datetime.datetime.now(datetime.UTC)",
    "date.today()",
    "time.localtime()[5]",
    "uuid.uuid4().hex",
    "os.urandom(4)",
    "secrets.token_hex()",
    "random.random()",
    "choice([1, 2])",
    "random.Random().random()",
    "RNG.random()",
    "next(IDS)",
    "hash('a')",
    "[time.monotonic() for _ in 'ab']",
    "time.strftime('%Y')",
    "time.strftime('%Y', time.gmtime())",
    "Stamped()",
    "Tagged()",
    "Model()",
    "0; import time as clock; self.time = clock.time()",
    "0; from uuid import uuid4; self.time = uuid4()",
]
REPEATABLE = [
    "self.rng.random()",
    "random.Random(7).random()",
    "datetime.datetime.fromtimestamp(self.time, datetime.UTC).time()",
    "time.gmtime(self.time)[0]",
    "time.strftime('%Y', time.gmtime(self.time))",
    "uuid.UUID(int=uuid1)",
    "LOG.info('a'), logging.debug('b')",
    "0; date = self.rows; date.today",
    "Order(1), Plain().model_copy(), Size.SMALL",
]


def shop(change="self.rows['ada'] = Order(1)", records=ORDER):
    return Module(SHOP.format(change=change, records=records))


def code_of(module):
    return describe(module("Root"), module.codec, ["change"])


@pytest.mark.parametrize("value", BY_CHANCE + REPEATABLE)
def test_clocks_and_randomness_are_found_by_every_route(value):
    module = shop(f"self.rows['ada'] = {value}")
    assert bool(source_of_chance(module("Root"), module.codec, "change")) == (value in BY_CHANCE)
    assert not source_of_chance(module("Root"), module.codec, "fill")


TICKET = """
@dataclass
class Ticket:
    id: object = None
    def __post_init__(self): self.id = self.id or uuid.uuid4()
    def get(self, key): return time.time()
class Timer:
    def __enter__(self): self.start = time.time()
"""


@pytest.mark.parametrize(
    ("change", "is_decoded", "source"),
    [
        ("self.rows.get(1)", False, ""),
        ("self.rows.get(1)", True, "time.time"),
        ("self.rows.get(1)\n    def issue(self): self.rows = Ticket()", False, "time.time"),
        ("self.time = uuid1", True, ""),
        ("self.time = Ticket()", False, "uuid.uuid4"),
        ("self.time = dataclasses.replace(uuid1, id=None)", True, "uuid.uuid4"),
        ("with Timer(): pass", False, "time.time"),
    ],
)
def test_class_of_the_module_counts_only_if_a_method_can_meet_an_instance(change, is_decoded, source):
    module = shop(change, TICKET)
    if is_decoded:
        module.receive(module, "Ticket()")
    assert source_of_chance(module("Root"), module.codec, "change") == source


def test_clock_is_found_in_a_function_of_a_library(monkeypatch):
    library = ModuleType("zones")
    library.__file__ = "site-packages/zones.py"
    exec(
        "from datetime import datetime\ndef _now(): return datetime.now()\ndef now(): return _now()",
        vars(library),
    )
    monkeypatch.setitem(sys.modules, "zones", library)
    module = shop("self.time = zones.now()", "import zones")
    assert source_of_chance(module("Root"), module.codec, "change") == "datetime.now"


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    "head",
    [
        "@dataclass\nclass Order:",
        "@dataclass(frozen=True, slots=True)\nclass Order:",
        "class Order(NamedTuple):",
        "class Order(msgspec.Struct):",
        "class Order(pydantic.BaseModel):",
    ],
)
@pytest.mark.parametrize(
    ("fields", "is_alike"),
    [
        ("size: int = 1\n note: str = ''", True),
        ("note: str = ''\n size: int = 1", False),
        ("size: int = 2", False),
    ],
)
def test_method_is_the_same_only_if_its_record_has_gained_a_last_field(head, fields, is_alike):
    old, new = (
        code_of(shop("self.time = Order(id=1)", f"{head}\n id: int\n {each}"))
        for each in ("size: int = 1", fields)
    )
    assert old.runs_like(new, "change") == new.runs_like(old, "change") == is_alike


def test_method_that_sees_all_fields_changes_with_a_new_one():
    old, new = (code_of(shop("self.time = repr(Order(1))", ORDER + each)) for each in ("", " note: str = ''"))
    assert not new.runs_like(old, "change")


def filled(start, size):
    copy = start()
    copy.proxy.fill(size)
    copy.snapshot()
    return copy


@pytest.mark.slow
@pytest.mark.soak_combinations
@pytest.mark.parametrize(("size", "restarted"), list(itertools.product([3, 300], [1, 3])))
@pytest.mark.parametrize(
    "change",
    [
        "self.rows['ada'] = uuid.uuid4()",
        "self.rows['ada'] = date.today().year and len(os.environ['SHOP'])",
        "self.rows['ada'] = os.environ['SHOP']; return self.rows['ada']",
    ],
)
def test_copies_stop_after_a_crash_even_if_they_agree_with_each_other(change, size, restarted, monkeypatch):
    with copies(shop(change)("Root")) as start:
        monkeypatch.setenv("SHOP", "before")
        first = filled(start, size)
        first.proxy.change()
        first.abort()
        monkeypatch.setenv("SHOP", "after")
        for copy in [start() for _ in range(restarted)]:
            with pytest.raises(DivergedError, match=r"change.*accept_history=") as raised:
                copy.proxy.rows  # noqa: B018
            copy.close()
        assert "ada" in start(accept_history=int(str(raised.value).rpartition("=")[2])).proxy.rows


@pytest.mark.slow
def test_method_that_only_measures_time_serves_while_other_copies_confirm_it():
    with copies(shop("time.monotonic(); self.time += 1")("Root")) as start:
        running = [filled(start, 300), start()]
        for count in range(2, 8, 2):
            for each in running:
                each.proxy.change()
            assert [each.proxy.time for each in running] == [count, count]
            running.pop(0).abort()
            running.append(start())
            assert running[-1].proxy.time == count


@pytest.mark.slow
def test_changed_method_that_was_confirmed_once_stores_no_other_value_later():
    old, new = (shop(f"self.time += uuid1 - {fee} * (uuid1 > 50)")("Root") for fee in (0, 1))
    with copies(old) as start:
        first, second = filled(start, 300), start(new)
        first.proxy.change(1)
        assert second.proxy.time == 1
        first.proxy.change(100)
        first.abort()
        with pytest.raises(DivergedError, match="other code"):
            second.snapshot()
        assert start().proxy.time == 101


@pytest.mark.slow
@pytest.mark.ci_cases("300")
@pytest.mark.parametrize("size", [3, 300])
def test_new_field_of_a_record_outlasts_a_crash_of_the_old_code(size):
    with copies(shop()("Root")) as start:
        first = filled(start, size)
        first.proxy.change()
        first.abort()
        new = shop(records=ORDER + " notes: list = field(default_factory=list)")
        assert start(new("Root")).proxy.rows["ada"] == new("Order(1)")


@pytest.mark.slow
def test_record_that_took_its_id_in_the_caller_outlasts_a_crash():
    module = shop("self.rows['ada'] = uuid1", TICKET)
    with copies(module("Root")) as start:
        first, ticket = filled(start, 300), module("Ticket()")
        first.proxy.change(ticket)
        first.abort()
        assert start().proxy.rows["ada"] == ticket


@pytest.mark.slow
def test_method_is_searched_again_once_an_argument_brings_a_class_with_a_clock():
    module = shop("self.time = uuid1.get(1)", TICKET)
    with copies(module("Root")) as start:
        first = filled(start, 300)
        first.proxy.change({})
        first.proxy.change(module("Ticket()"))
        first.abort()
        with pytest.raises(DivergedError, match=r"time\.time"):
            start().proxy.time  # noqa: B018


def class_of(module, name="State", script=None, *, monkeypatch):
    if script:
        monkeypatch.setattr(sys.modules["__main__"], "__file__", script, raising=False)
    return type("State", (), {"__module__": module, "__qualname__": name, "value": 1})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("first", "second", "is_same"),
    [
        (("billing",), ("billing",), True),
        (("billing",), ("stock",), False),
        (("shop", "Billing.State"), ("shop", "Stock.State"), False),
        (("__main__", "State", "app/billing.py"), ("app.billing",), True),
        (("__main__", "State", "billing.py"), ("stock",), False),
        (("__main__", "State", "billing.py"), ("__main__", "State", "stock.py"), False),
    ],
)
def test_class_without_a_name_opens_only_its_own_object(first, second, is_same, monkeypatch):
    client().cluster.execute(1, "DEL", "replicated:State")
    with ReplicatedObject(class_of(*first, monkeypatch=monkeypatch), client()) as state:
        assert state.value == 1
    other = class_of(*second, monkeypatch=monkeypatch)
    with ReplicatedObject(other, client()) as state:
        if is_same:
            assert state.value == 1
        else:
            with pytest.raises(CopyStoppedError, match=r"belongs to.*store, 'replicated:State'"):
                state.value  # noqa: B018
    with ReplicatedObject(other, client(), "replicated:State") as state:
        assert state.value == 1
