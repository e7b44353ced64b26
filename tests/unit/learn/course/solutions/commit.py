from typing import Any

OUTCOMES = ("commit", "abort")


class Node:
    def __init__(self, me: int, n: int, world: Any) -> None:
        self.me, self.world = me, world
        self.others = [node for node in range(n) if node != me]
        self.state = world.saved or "working"
        self.ready: list[int] = []

    def become(self, state: str) -> None:
        self.state = state
        self.world.save(state)
        if state in OUTCOMES:
            self.world.output(state)
        for node in [0] if self.me else self.others:
            self.world.send(node, state)

    def vote(self, yes: bool) -> None:
        if self.state == "working":
            self.become("prepared" if yes else "abort")

    def timeout(self) -> None:
        self.vote(False)

    def tick(self) -> None:
        if self.state not in OUTCOMES:
            for other in self.others:
                self.world.send(other, self.state)

    def receive(self, sender: int, message: Any) -> None:
        if self.state in OUTCOMES:
            if message not in OUTCOMES:
                self.world.send(sender, self.state)
        elif message in OUTCOMES:
            self.become(message)
        elif self.me == 0 and message == "prepared":
            self.ready.append(sender)
            if len(set(self.ready)) == len(self.others):
                self.become("commit")
