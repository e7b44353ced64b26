"""A change to something that was fetched takes effect or raises, and a read changes no copy."""

import asyncio
import copy
import dataclasses
import gc
import heapq
import json
import pickle
import random
from array import array
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass, field

import msgspec
import pytest
from tests.unit.blocks.replicated.reopening import copies, every_proxy

from comity.blocks import (
    CopyStoppedError,
    Encoding,
    LamportClock,
    LWWRegister,
    ORMap,
    ORSet,
    PNCounter,
    read_only,
)
from comity.blocks._tracked import LINKS
from comity.blocks.replicated.items import Items

pytestmark = pytest.mark.slow


@dataclass
class Account:
    balance: int = 0
    tags: list = field(default_factory=list)
    limits: defaultdict = field(default_factory=lambda: defaultdict(int))

    def deposit(self, amount):
        self.balance += amount


class Point(msgspec.Struct, order=True):
    x: int


class Shop:
    def __init__(self):
        self.orders, self.carts, self.accounts, self.notes = [], defaultdict(list), {}, ORMap("shop")

    def order(self, item):
        self.orders.append({"item": item})
        return self.orders[-1]

    def fill(self, count):
        self.carts.update({number: [] for number in range(count)})
        self.accounts = {number: Account() for number in range(count)}

    def note(self, text, *, assign):
        notes = self.notes.setdefault("all", [])
        notes.append(text)
        if assign:
            self.notes["all"] = notes

    @read_only
    def report(self):
        return {"orders": list(self.orders), "totals": [1]}

    @read_only
    def cart(self, user):
        return self.carts[user]

    @read_only
    def limit(self, user, currency):
        return self.accounts[user].limits[currency]

    @read_only
    def charge(self, user):
        self.accounts[user].deposit(-1)

    @read_only
    def search(self, user):
        for number, account in self.accounts.items():
            if str(number) == user:
                account.balance += 1

    @read_only
    def put(self, user):
        yield self.carts[user].append("tea")


def test_appends_from_outdated_items_all_count_also_when_assigned_back():
    with copies(dict, initial={"ada": []}) as start:
        first = start()
        one, two = first.proxy, start().proxy
        ours, theirs = one["ada"], two["ada"]
        ours.append(1)
        theirs += [2]
        one["ada"], two["ada"] = ours, theirs
        assert one == two == {"ada": [1, 2]}


def test_assigning_back_a_tuple_keeps_the_appends_of_others():
    with copies(dict, initial={"ada": ("Ada", [])}) as start:
        users = start().proxy
        user = users["ada"]
        user[1].append(1)
        users["ada"][1].append(2)
        users["ada"] = user
        user[1].append(3)
        assert users == {"ada": ("Ada", [1, 2, 3])}
        users["ada"] = ("Lady", users["ada"][1])
        assert users == {"ada": ("Lady", [1, 2, 3])}


def test_assigning_an_earlier_item_restores_it():
    with copies(dict, initial={"ada": {"tags": [1]}}) as start:
        first = start()
        users = first.proxy
        after = users["ada"]
        after["tags"].append(2)
        users["ada"] = after
        users["ada"]["tags"].append(3)
        users["ada"] = after
        assert users == {"ada": {"tags": [1, 2]}}
        before = users["ada"]
        users["ada"] = before  # It is unchanged, and stays the stored item.
        before["tags"].clear()
        before = users["ada"]
        users["ada"]["name"] = "Ada"
        users["ada"] = before
        assert all(proxy == {"ada": {"tags": []}} for proxy in every_proxy(start, first))


def test_missing_key_of_a_fetched_defaultdict_can_be_read_when_it_cannot_be_stored():
    with copies(dict, initial={"ada": defaultdict(list)}) as start:
        replica = start()
        carts = replica.proxy["ada"]
        replica.proxy["ada"]["tea"].append(1)
        assert carts["tea"] == []
        with pytest.raises(RuntimeError, match="fetch it again"):
            carts["tea"].append(2)
        assert replica.proxy == {"ada": {"tea": [1]}}
        replica.close()
        assert carts["jam"] == []
        with pytest.raises(CopyStoppedError):
            carts["jam"].append(2)


def test_change_that_was_computed_from_an_outdated_item_raises():
    with copies(dict, initial={"ada": Account(10)}, types=[Account]) as start:
        first = start()
        account = first.proxy["ada"]
        first.proxy["ada"].deposit(5)
        with pytest.raises(RuntimeError, match="fetch it again"):
            account.balance -= 3
        assert account.balance == 10
        assert all(proxy == {"ada": Account(15)} for proxy in every_proxy(start, first))


def test_assigning_back_stores_what_heapq_has_changed_and_omitting_it_is_reported(caplog):
    with copies(dict, initial={"jobs": [2]}) as start:
        queues = start().proxy
        jobs = queues["jobs"]
        jobs.append(3)
        heapq.heappush(jobs, 1)
        queues["jobs"] = jobs
        assert queues["jobs"] == [1, 3, 2]
        del jobs
        gc.collect()
        assert "heapq" not in caplog.text
        for store in queues, ORMap("here"):
            caplog.clear()
            store["jobs"] = []
            heapq.heappush(store["jobs"], 1)
            len(store)
            gc.collect()
            assert "container[key] = heap" in caplog.text


def test_assigning_back_raises_if_an_inserted_value_has_changed_since():
    with copies(dict, initial={"ada": {}}) as start:
        for store in start().proxy, ORMap("here"):
            store["ada"] = {}
            profile = store["ada"]
            tags = profile["tags"] = []
            tags.append("new")
            with pytest.raises(RuntimeError, match="through the item"):
                store["ada"] = profile


def test_defaults_and_removed_items_belong_to_the_caller():
    with copies(dict, initial={"ada": [[1]]}) as start:
        carts = start().proxy
        carts.get("bob", []).append(1)
        carts["ada"].pop().append(2)
        carts.pop("ada").append(3)
        carts.copy()["bob"] = []
        assert carts == {}


@pytest.mark.parametrize(
    "value",
    [
        [[1]],
        {"a": {1}},
        deque([1], 2),
        OrderedDict(a=[]),
        Counter("a"),
        defaultdict(list),
        bytearray(b"a"),
        Account(1),
        Point(1),
    ],
    ids=repr,
)
def test_fetched_value_passes_for_a_plain_one_and_its_copies_are_plain(value):
    with copies(list, initial=[value], types=[Account, Point]) as start:
        item = start().proxy[0]
        assert item == value == item
        assert repr(item) == repr(value)
        assert isinstance(item, type(value))
        for each in copy.copy(item), copy.deepcopy(item), pickle.loads(pickle.dumps(item)):
            assert type(each) is type(value)
            assert each == value
    with copies(list, initial=[item], types=[Account, Point]) as start:
        assert start().proxy == [value]


def test_fetched_values_can_be_serialized_and_are_freed():
    cycle = []
    cycle.append(cycle)
    gc.collect()
    before = len(LINKS)
    with copies(list, initial=[{"a": [1]}, Account(), Point(1), cycle], types=[Account, Point]) as start:
        items = start().proxy
        assert json.dumps(items[0]) == '{"a": [1]}'
        assert msgspec.json.encode(items[2]) == b'{"x":1}'
        assert dataclasses.replace(items[1], balance=2) == Account(2)
        assert items[2] < Point(2)
        assert len(items[3][0][0]) == 1
        rows = items[0]
        rows["b"] = [rows["a"]]
        del rows
    del items, start
    gc.collect()
    assert len(LINKS) <= before


def test_pydantic_model_changes_in_place_and_its_copy_does_not():
    pydantic = pytest.importorskip("pydantic")

    class User(pydantic.BaseModel):
        name: str = ""
        tags: list[str] = pydantic.Field(default_factory=list)

    with copies(dict, initial={1: User()}, types=[User]) as start:
        users = start().proxy
        users[1].name = "ada"
        users[1].tags.append("new")
        assert type(users[1].model_copy(update={"name": "bob"})) is User
        assert users[1].model_dump() == {"name": "ada", "tags": ["new"]}
        assert start().proxy[1] == User(name="ada", tags=["new"])


@pytest.mark.parametrize(
    ("value", "read", "change"),
    [
        (PNCounter("a"), int, lambda item: item.increment()),
        (ORMap("a"), dict, lambda item: item.update(a=1)),
        (LamportClock(), repr, lambda item: item.increment()),
        (random.Random(0), lambda item: item.getstate(), lambda item: item.random()),
        (array("i", [1]), lambda item: item.tolist(), lambda item: item.append(2)),
    ],
    ids=range(5),
)
def test_encoded_value_refuses_changes_and_the_line_in_the_message_works(value, read, change):
    arrays = Encoding(array, lambda each: (each.typecode, each.tolist()), lambda parts: array(*parts))
    with copies(list, initial=[value], types=[arrays]) as start:
        items = start().proxy
        assert read(items[0]) == read(value)
        with pytest.raises(TypeError, match="deepcopy"):
            change(items[0])
        change(item := copy.deepcopy(items[0]))
        items[0] = item
        assert read(items[0]) == read(item) != read(value)


def test_results_of_futures_coroutines_and_waits_change_the_container():
    with copies(dict, initial={"ada": []}) as start:
        replica = start()
        replica.submit(dict.get, "ada").result().append(1)
        asyncio.run(replica.acall(dict.__getitem__, "ada")).append(2)
        replica.wait_until(lambda carts: carts["ada"]).append(3)
        next(replica.watch(lambda carts: carts["ada"])).append(4)
        item = replica.proxy["ada"]
        assert item == [1, 2, 3, 4]
        replica.close()
        with pytest.raises(CopyStoppedError, match="deepcopy"):
            item.clear()


@pytest.mark.parametrize(
    "line",
    [
        *("shop.orders.append(1)", "shop.orders[0]['item'] = 1", "shop.order(1).clear()"),
        *("shop.report()['orders'][0].clear()", "shop.cart('new').append(1)", "shop.carts['new'].append(1)"),
        *("shop.accounts[0].deposit(1)", "shop.notes['a'] = 1", "shop.notes['all'].append(1)"),
    ],
)
def test_part_of_an_object_refuses_changes(line):
    with copies(Shop) as start:
        shop = start().proxy
        shop.order("tea"), shop.fill(1), shop.note("a", assign=True)
        with pytest.raises(TypeError, match="only a method can change a replicated Shop"):
            exec(line, {"shop": shop})


def test_result_that_a_method_has_built_belongs_to_the_caller_also_after_closing():
    with copies(Shop) as start:
        replica = start()
        for end in (lambda: None), replica.close:
            report = replica.proxy.report()
            end()
            report["totals"].append(2)
            report["orders"] = None
            assert report == {"orders": None, "totals": [1, 2]}


def test_method_that_changes_a_value_of_a_crdt_must_assign_it_back():
    with copies(Shop) as start:
        first = start()
        first.proxy.note("a", assign=True)
        with pytest.raises(TypeError, match="was not stored"):
            first.proxy.note("b", assign=False)
        assert all(shop.notes == {"all": ["a"]} for shop in every_proxy(start, first))


def test_register_follows_its_value_while_elements_and_the_items_of_a_map_refuse():
    register, elements, store = LWWRegister("a"), ORSet("a"), ORMap("a")
    register.set([]), elements.add([[1]]), store.set("a", [])
    register.value.append(1)
    store.value["a"].append(2)
    assert (register.value, store) == ([1], {"a": [2]})
    with pytest.raises(TypeError, match="cannot change in place"):
        next(iter(elements))[0].append(2)
    with pytest.raises(TypeError, match=r"store\[key\] = value"):
        store.value["b"] = 1
    with pytest.raises(TypeError, match="JSON"):
        store["a"].append({1})
    assert elements.value == elements.value
    assert store == {"a": [2]}


@pytest.mark.ci_cases("1000")
@pytest.mark.parametrize("size", [3, 1000])
def test_lookup_of_a_missing_key_in_a_read_gives_the_default_and_adds_nothing(size):
    with copies(Shop) as start:
        shop = start().proxy
        shop.fill(size)
        assert (shop.cart("ada"), shop.limit(size // 2, "EUR")) == ([], 0)
        assert (len(shop.carts), shop.accounts[size // 2]) == (size, Account())


@pytest.mark.parametrize("size", [3, 1000])
@pytest.mark.parametrize(("name", "is_new"), [("charge", False), ("put", False), ("put", True)])
def test_read_that_changes_the_object_raises_and_is_undone(size, name, is_new):
    with copies(Shop) as start:
        shop = start().proxy
        shop.fill(size)
        with pytest.raises(TypeError, match=f"{name} is a read"):
            getattr(shop, name)("ada" if is_new else size // 2)
        assert shop.accounts[size // 2] == Account()
        assert shop.carts == {number: [] for number in range(size)}


def test_read_that_assigns_to_a_record_which_it_has_searched_for_raises():
    with copies(Shop) as start:
        shop = start().proxy
        shop.fill(30)
        with pytest.raises(TypeError, match="search is a read"):
            shop.search("15")
        assert shop.accounts[15] == Account()


def test_read_of_a_class_that_forwards_unknown_attributes_to_a_dict():
    class Settings:
        def __init__(self):
            self.values = {"mode": "fast"}

        def __getattr__(self, name):
            return vars(self)["values"][name]

        @read_only
        def count(self):
            return len(self.values)

    with copies(Settings) as start:
        assert start().proxy.count() == 1


def test_changes_to_the_rows_of_a_built_result_need_one_read_in_all(monkeypatch):
    class Table:
        @read_only
        def rows(self):
            return [{"id": number} for number in range(5)]

    with copies(Table) as start:
        rows, requests, ask = start().proxy.rows(), [], Items.ask
        monkeypatch.setattr(Items, "ask", lambda items, request: requests.append(1) or ask(items, request))
        for row in rows:
            row["id"] += 1
        assert ([row["id"] for row in rows], len(requests)) == ([1, 2, 3, 4, 5], 1)
