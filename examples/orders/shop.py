"""The shop's rules and their audit. Nothing here knows of processes, disks or networks."""

import random
from collections import Counter
from dataclasses import dataclass
from typing import TypedDict

from comity.blocks import read_only

PRICES = {"tea": 4, "coffee": 7, "teapot": 30}
STOCK = {"tea": 100_000, "coffee": 100_000, "teapot": 5}
BALANCES = {"ada": 1_000_000, "bob": 1_000_000, "eve": 1_000_000, "max": 50}


@dataclass(frozen=True)
class Order:
    customer: str
    number: int  # The customer chooses it, and keeps it for every retry.
    item: str
    quantity: int

    @property
    def id(self) -> str:
        return f"{self.customer}-{self.number}"


class Books(TypedDict):
    stock: dict[str, int]
    balances: dict[str, int]
    revenue: int
    sales: list[str]


class Shop:
    def __init__(self) -> None:
        self.stock, self.balances, self.revenue = dict(STOCK), dict(BALANCES), 0
        self.sales: list[str] = []
        self.answers: dict[str, tuple[Order, str]] = {}

    def place(self, order: Order) -> str:
        """Return "accepted", or the reason for refusal. A repeated order gets its first answer."""
        if order.id not in self.answers:
            self.answers[order.id] = order, self._sell(order)
        first, answer = self.answers[order.id]
        return answer if order == first else "number already used"

    def _sell(self, order: Order) -> str:
        if order.item not in PRICES or order.quantity < 1:
            return "invalid order"
        cost = PRICES[order.item] * order.quantity
        if self.stock[order.item] < order.quantity:
            return "out of stock"
        if self.balances.get(order.customer, 0) < cost:
            return "insufficient funds"
        self.stock[order.item] -= order.quantity
        self.balances[order.customer] -= cost
        self.revenue += cost
        self.sales.append(order.id)
        return "accepted"

    @read_only
    def books(self) -> Books:
        return Books(stock=self.stock, balances=self.balances, revenue=self.revenue, sales=self.sales)


def random_order(rng: random.Random, customer: str, number: int) -> Order:
    return Order(customer, number, rng.choice(list(PRICES)), rng.randint(1, 3))


def audit(answers: dict[Order, str], copies: list[Books]) -> None:
    """Exit with an error unless every copy's books match the replies to customers."""
    accepted = [order for order, answer in answers.items() if answer == "accepted"]
    stock, balances = dict(STOCK), dict(BALANCES)
    for order in accepted:
        stock[order.item] -= order.quantity
        balances[order.customer] -= PRICES[order.item] * order.quantity
    books = copies[0]
    acked, sold = Counter(order.id for order in accepted), Counter(books["sales"])
    spent = sum(BALANCES.values()) - sum(balances.values())
    problems = {
        "no order was accepted": not accepted,
        "the copies differ": any(copy != books for copy in copies),
        f"lost: {list(acked - sold)}": bool(acked - sold),
        f"doubled or never acknowledged: {list(sold - acked)}": bool(sold - acked),
        "the stock is wrong": books["stock"] != stock or min(stock.values()) < 0,
        "the balances are wrong": books["balances"] != balances or min(balances.values()) < 0,
        "the revenue is wrong": books["revenue"] != spent,
    }
    if found := [problem for problem, is_found in problems.items() if is_found]:
        raise SystemExit("FAILED: " + "; ".join(found))
    print(f"OK: {len(accepted)} of {len(answers)} orders accepted, none lost or doubled.", end=" ")
    print(f"Stock and money add up on all {len(copies)} copies.")
