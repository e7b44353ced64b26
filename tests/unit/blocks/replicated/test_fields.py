"""Old and new versions of a class read each other's values, and agree on their digests."""

import pytest
from tests.unit.blocks.replicated.modules import Module

from comity.blocks.replicated.values import UnknownClassError
from comity.blocks.replicated.values.digests import digest


def declared(head):
    return f"{head}\n id: int\n", f"{head}\n id: int\n note: str = 'none'\n"


OLD_INIT = " def __init__(self, id=0):\n  self.id = id\n"
NEW_INIT = " def __init__(self, id=0, note='none'):\n  self.id = id\n  self.note = note\n"
KINDS = {
    "dataclass": declared("@dataclass\nclass Order:"),
    "frozen": declared("@dataclass(frozen=True)\nclass Order:"),
    "frozen slots": declared("@dataclass(frozen=True, slots=True)\nclass Order:"),
    "slots": declared("@dataclass(slots=True)\nclass Order:"),
    "tuple": declared("class Order(NamedTuple):"),
    "struct": declared("class Order(msgspec.Struct):"),
    "frozen struct": declared("class Order(msgspec.Struct, frozen=True):"),
    "plain": (f"class Order:\n{OLD_INIT}", f"class Order:\n{NEW_INIT}"),
    "impure": (f"class Order:\n{OLD_INIT}", f"class Order:\n{NEW_INIT}  time.time()\n"),
    "undefined annotations": tuple(
        f"class Order:\n{each.replace('id=0', 'id: Missing = 0')}" for each in (OLD_INIT, NEW_INIT)
    ),
    "plain slots": (
        f"class Order:\n __slots__ = 'id'\n{OLD_INIT}",
        f"class Order:\n __slots__ = 'id', 'note'\n{NEW_INIT}",
    ),
    "class attribute": (
        f"class Order:\n{OLD_INIT}",
        "class Order:\n note = 'none'\n"
        " def __init__(self, id, *n):\n  self.id = id\n  if n: self.note = n[0]\n",
    ),
    "root": (f"class Order:\n{OLD_INIT}Root = Order", f"class Order:\n{NEW_INIT}Root = Order"),
}
every_kind = pytest.mark.parametrize("kind", KINDS)
either_name = pytest.mark.parametrize("name", ["Order", "Purchase"])


def versions(kind, name="Order"):
    old, new = KINDS[kind]
    return Module(old), Module(f"{new.replace('Order', name)}\nOrder = {name}", "{'Order': Order}")


def digests(module, expression, defaults):
    return [digest(module.codec, module(expression), defaults, limit) for limit in (None, *range(12))]


@pytest.mark.slow_after_first
@every_kind
@either_name
def test_unused_field_is_invisible_to_old_code(kind, name):
    old, new = versions(kind, name)
    upgraded = new.receive(old, "Order(1)")
    assert (type(upgraded), upgraded.id, upgraded.note) == (new(name), 1, "none")
    assert old.codec.encode(old.receive(new, "Order(1, 'none')")) == old.encode("Order(1)")
    assert new.codec.lacks(new.encode("[Order(1, 'none')]"), old.codec.fields()) == ""
    assert old.codec.lacks(old.encode("[Order(1)]"), new.codec.fields()) == ""
    is_hashable = "frozen" in kind or kind == "tuple"
    value = "{Order(1): {Order(2), Order(3)}}" if is_hashable else "[Order(1), Order(2)]"
    for defaults in ({}, old.codec.fields(), new.codec.fields()):
        assert digests(old, value, defaults) == digests(new, value, defaults)


@pytest.mark.slow_after_first
@every_kind
@either_name
def test_used_field_is_never_dropped(kind, name):
    old, new = versions(kind, name)
    lacked = new.codec.lacks(new.encode("{1: [Order(1, 'x')]}"), old.codec.fields())
    assert lacked == f"the field {name if kind == 'root' else 'Order'}.note"
    assert digests(new, "Order(1, 'x')", {})[0] != digests(old, "Order(1)", {})[0]
    assert new.receive(new, "Order(1, 'x')").note == "x"
    with pytest.raises(ValueError, match=r"\.note is in use"):
        old.receive(new, "Order(1, 'x')")


@every_kind
@pytest.mark.parametrize("value", ["Order(1, 'x')", "Order(1, 'none')"])
def test_renamed_field_is_not_replaced_by_a_default(kind, value):
    old, new = Module(KINDS[kind][1]), Module(KINDS[kind][1].replace("note", "memo").replace("none", "other"))
    with pytest.raises(ValueError, match=r"\.note is .*keep it in the class"):
        new.receive(old, value)


@pytest.mark.parametrize("container", ["dict.fromkeys", "set", "frozenset"])
def test_keys_that_old_code_cannot_tell_apart_are_not_merged(container):
    old, new = versions("frozen")
    with pytest.raises(ValueError, match="note is in use"):
        old.receive(new, f"{container}([Order(1, 'x'), Order(1, 'y')])")


@every_kind
def test_logged_default_overrules_a_changed_one(kind):
    first, second = Module(KINDS[kind][1]), Module(KINDS[kind][1].replace("none", "other"))
    never = {name: dict.fromkeys(each) for name, each in first.codec.fields().items()}
    for value in ("Order(1, 'none')", "Order(1, 'other')"):
        assert second.receive(first, value).note == first(value).note
        for defaults in (first.codec.fields(), second.codec.fields(), never):
            assert digests(first, value, defaults) == digests(second, value, defaults)


@every_kind
def test_default_that_is_a_record_may_gain_a_field(kind):
    old, new = versions(kind)
    for each in (old, new):
        each.run("@dataclass\nclass Cart:\n last: object")
    for writer in (old, new):
        defaults = writer.codec.fields() | {"Cart": {"last": writer.encode("Order(1)")}}
        assert digests(old, "Cart(Order(1))", defaults) == digests(new, "Cart(Order(1))", defaults)


PARTS = """
calls, ids, PRICES = [], itertools.count(), {'a': 1}
class Size(enum.Enum):
    SMALL = 1
@dataclass
class Totals:
    items: list = field(default_factory=list)
@dataclass
class Ticket:
    id: int = field(default_factory=ids.__next__)
@dataclass
class Hooked:
    def __post_init__(self): calls.append(1)
@dataclass
class OwnInit:
    def __init__(self): calls.append(1)
class Closing:
    def __init__(self): self.x = 1
    def __del__(self): calls.append(1)
class Setter:
    def __init__(self): self.x = 1
    x = property(None, lambda self, x: calls.append(x))
class Lazy:
    def __getattribute__(self, name): calls.append(name)
settings = Lazy()
"""
with_factory = pytest.mark.parametrize(
    "template",
    [
        "@dataclass\nclass Order:\n id: int\n new: object = field(default_factory={})",
        "class Order(msgspec.Struct):\n id: int\n new: 'Undefined' = msgspec.field(default_factory={})",
    ],
    ids=["dataclass", "struct"],
)


@with_factory
@pytest.mark.parametrize(
    "factory",
    [
        "list",
        "bytearray",
        "Totals",
        "lambda: [0] * 24",
        "lambda: dict(PRICES)",
        "lambda: collections.defaultdict(list)",
        "lambda: {Size.SMALL: Decimal('1.0')}",
        "functools.partial(collections.deque, maxlen=3)",
    ],
)
def test_constant_factory_gives_fresh_defaults(template, factory):
    old, new = Module(KINDS["slots"][0]), Module(PARTS + template.format(factory))
    first, second = new.receive(old, "Order(1), Order(2)")
    assert first == new("Order(1)")
    assert first.new is not second.new
    value = "Order(1), (shared := [7]), shared"
    assert old.codec.encode(old.receive(new, value)) == old.encode(value)
    assert new.codec.lacks(new.encode(value), old.codec.fields()) == ""
    assert digests(old, value, {}) == digests(new, value, {})


@pytest.mark.slow_after_first
@with_factory
@pytest.mark.parametrize(
    "factory",
    [
        "uuid.uuid4",
        "ids.__next__",
        "lambda: next(ids)",
        "lambda: calls.append(1)",
        "lambda: datetime.date.today()",
        "lambda now=time.time: now()",
        "Ticket",
        "Hooked",
        "OwnInit",
        "Closing",
        "Setter",
        "lambda: settings.x",
    ],
)
def test_other_factory_is_never_called(template, factory):
    module = Module(PARTS + template.format(factory))
    assert module.codec.fields()["Order"] == {"id": None, "new": None}
    assert module("calls, next(ids)") == ([], 0)


@pytest.mark.parametrize(
    ("body", "default"),
    [
        ("self.tags = tags or []", "[]"),
        ("self.tags = set()", "set()"),
        ("if id < 0: raise ValueError\n  self.tags = {}", "{}"),
        ("self.tags = str(id)", None),
        *(
            (f"if id < 0: raise ValueError\n  self.tags = {each}", each)
            for each in (
                "set()",
                "collections.defaultdict(list)",
                "datetime.date(1, 2, 3)",
                "datetime.MAXYEAR",
            )
        ),
        ("self.tags = set(); self.tags.add(id)", None),
        ("self.tags = Decimal(id or 1)", None),
        ("self.tags = (list if id else set)()", None),
        ("self.tags = datetime.date.today()", None),
        ("self.tags = datetime.timedelta(hours=1); print()", None),
        ("global N; N += 1; self.tags = N\nN = 0", None),
        ("self.tags = 1\nclass Order(Order):\n def __init__(self): print()", None),
        ("self.tags = []; self.tags.append(id)", None),
        ("tags = tags or [id + 1]; self.tags = tags", None),
        ("self.tags = id or tags; print()", None),
        ("if id: self.tags = 1", None),
        ("if id: return\n  self.tags = 1", None),
        ("pass\n def tag(self): self.tags = 1", None),
    ],
)
def test_plain_class_has_a_default_only_where_it_is_certain(body, default):
    module = Module(f"class Order:\n def __init__(self, id, tags=None):\n  {body}")
    assert module.codec.fields()["Order"] == {"tags": default and module.encode(default)}


def test_root_is_created_once_and_only_if_no_instance_was_noted():
    source = "calls = []\nclass Root:\n def __init__(self):\n  calls.append(1); self.x = sorted('ba')"
    lazy, noted = Module(source), Module(source)
    noted.codec.note_initial(instance := noted("Root()"))
    instance.x.clear()
    assert lazy("calls") == []
    for each in (lazy, noted, lazy):
        assert each.codec.fields() == {"": {"x": each.encode("['a', 'b']")}}
        assert each("calls") == [1]


@pytest.mark.parametrize("value", ["1 / 0", "[self]", "self.other", "list(range(70000))", "len"])
def test_root_attribute_that_cannot_be_copied_has_no_default(value):
    module = Module(f"class Root:\n def __init__(self):\n  self.other = []; self.x = {value}")
    assert module.codec.fields()[""]["x"] is None


def test_unchanged_code_keeps_deleted_and_added_attributes():
    module = Module(KINDS["plain"][1] + "order = Order(1); del order.note; order.extra = 2")
    data = module.encode("order")
    assert vars(module.receive(module, "order")) == vars(module.codec.decode(data)) == {"id": 1, "extra": 2}
    assert module.codec.lacks(data, module.codec.fields()) == ""
    assert module.codec.decode(data, {}).note == "none"


def test_dropped_default_needs_its_class_only_if_it_is_used_elsewhere():
    old = Module(KINDS["slots"][0])
    new = Module("class Tag: ...\nTAG = Tag()\n" + KINDS["slots"][1].replace("'none'", "TAG"))
    assert old.receive(new, "Order(1), Order(2)") == old("Order(1), Order(2)")
    assert new.codec.lacks(new.encode("Order(1), TAG"), old.codec.fields()) == "the class Tag"
    with pytest.raises(UnknownClassError, match="Tag"):
        old.receive(new, "Order(1), TAG")


def test_named_tuple_is_matched_by_name_and_then_by_position():
    old, *others, longer = (
        Module(f"T = collections.namedtuple('T', '{x}')") for x in ("a b", "b a", "a c", "a b c")
    )
    assert [each.receive(old, "T(1, 2)") for each in others] == [(2, 1), (1, 2)]
    with pytest.raises(ValueError, match="c needs a default"):
        longer.receive(old, "T(1, 2)")
    with pytest.raises(ValueError, match="has 2 fields"):
        old.codec.decode(longer.encode("T(1, 2, 3)"), {})


@pytest.mark.parametrize("base", ["Enum", "IntEnum", "Flag"])
def test_renamed_enum_lacks_only_its_new_member(base):
    old = Module(f"class Old(enum.{base}):\n A = 1")
    new = Module(f"class New(enum.{base}):\n A = 1\n B = 2", "{'Old': New}")
    assert old.receive(new, "New.A") is old("Old.A")
    assert digests(old, "Old.A", {}) == digests(new, "New.A", {})
    assert new.codec.lacks(new.encode("New.A"), old.codec.fields()) == ""
    assert new.codec.lacks(new.encode("New.B"), old.codec.fields()) == "the member Old.B"


@pytest.mark.parametrize("value", ["Order(1)", "collections.defaultdict(Order)"])
def test_class_that_is_defined_after_the_codec_is_found(value):
    complete = Module(source := KINDS["dataclass"][0])
    modules = [Module() for _ in range(4)]
    assert complete.codec.lacks(complete.encode(value), modules[3].codec.fields()) == "the class Order"
    for each in modules:
        each.run(source)
    assert modules[0].encode(value) == complete.encode(value)
    assert modules[1].receive(complete, value) == modules[1](value)
    assert digests(modules[2], value, {}) == digests(complete, value, {})
    assert modules[3].codec.fields() == complete.codec.fields()
