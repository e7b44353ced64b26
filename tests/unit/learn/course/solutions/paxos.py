from typing import Any

NEVER = [0, 0]


class Node:
    def __init__(self, me: int, n: int, world: Any) -> None:
        self.me, self.n, self.world = me, n, world
        self.round, self.promised, self.accepted = world.saved or [0, NEVER, [NEVER, None]]
        self.awaited = ""

    def save(self) -> None:
        self.world.save([self.round, self.promised, self.accepted])

    def ask(self, kind: str, awaited: str, value: Any = None) -> None:
        self.awaited = awaited
        self.answers: dict[int, Any] = {}
        for node in range(self.n):
            self.world.send(node, [kind, [self.round, self.me], value])

    def propose(self, value: str) -> None:
        self.round, self.value = max(self.round, self.promised[0]) + 1, value
        self.save()
        self.ask("prepare", "promise")

    def receive(self, sender: int, message: Any) -> None:
        kind, ballot, value = message
        if kind == "prepare" and ballot >= self.promised:
            self.promised = ballot
            self.save()
            self.world.send(sender, ["promise", ballot, self.accepted])
        elif kind == "accept" and ballot >= self.promised:
            self.promised, self.accepted = ballot, [ballot, value]
            self.save()
            self.world.send(sender, ["accepted", ballot, None])
        elif kind == self.awaited and ballot == [self.round, self.me]:
            self.answers[sender] = value
            if len(self.answers) > self.n // 2:
                if kind == "promise":
                    self.value = max(self.answers.values())[1] or self.value
                    self.ask("accept", "accepted", self.value)
                else:
                    self.world.output(self.value)
