from typing import Any


class Counter:
    def __init__(self, me: int, n: int) -> None:
        self.me, self.sums = me, [[0] * n, [0] * n]

    def add(self, amount: int) -> None:
        self.sums[amount < 0][self.me] += abs(amount)

    def read(self) -> int:
        return sum(self.sums[0]) - sum(self.sums[1])

    def state(self) -> Any:
        return self.sums

    def merge(self, state: Any) -> None:
        self.sums = [list(map(max, self.sums[sign], state[sign])) for sign in (0, 1)]


class Set:
    def __init__(self, me: int, n: int) -> None:
        self.me, self.seen = me, [0] * n
        self.dots: set[Any] = set()

    def add(self, item: str) -> None:
        self.remove(item)
        self.seen[self.me] += 1
        self.dots.add((item, self.me, self.seen[self.me]))

    def remove(self, item: str) -> None:
        self.dots = {dot for dot in self.dots if dot[0] != item}

    def read(self) -> list[str]:
        return list({dot[0] for dot in self.dots})

    def state(self) -> Any:
        return [sorted(self.dots), self.seen]

    def merge(self, state: Any) -> None:
        dots, seen = set(map(tuple, state[0])), state[1]
        kept = {dot for dot in self.dots if dot in dots or dot[2] > seen[dot[1]]}
        self.dots = kept | {dot for dot in dots if dot[2] > self.seen[dot[1]]}
        self.seen = list(map(max, self.seen, seen))


class Register(Set):
    def write(self, value: str) -> None:
        self.dots.clear()
        self.add(value)
