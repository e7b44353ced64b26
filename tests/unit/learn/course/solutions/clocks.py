class Lamport:
    def __init__(self, me: int, n: int) -> None:
        self.time = 0

    def local(self) -> int:
        self.time += 1
        return self.time

    def send(self) -> int:
        return self.local()

    def receive(self, stamp: int) -> int:
        self.time = max(self.time, stamp)
        return self.local()


class Vector:
    def __init__(self, me: int, n: int) -> None:
        self.me, self.counts = me, [0] * n

    def local(self) -> list[int]:
        self.counts[self.me] += 1
        return self.counts

    def send(self) -> list[int]:
        return self.local()

    def receive(self, stamp: list[int]) -> list[int]:
        self.counts = list(map(max, self.counts, stamp))
        return self.local()

    @staticmethod
    def compare(a: list[int], b: list[int]) -> str:
        both = list(map(max, a, b))
        return "same" if a == b else "before" if both == b else "after" if both == a else "concurrent"

    @staticmethod
    def consistent(cut: list[list[int]]) -> bool:
        return all(other[node] <= own[node] for node, own in enumerate(cut) for other in cut)
