from typing import Any


class Node:
    def __init__(self, me: int, n: int, world: Any) -> None:
        self.me, self.n, self.world = me, n, world
        self.held: Any = [[0, 0], None]
        self.phase = 0

    def ask(self, kind: str, pair: Any = None) -> None:
        self.phase += 1
        self.answers: dict[int, Any] = {}
        for node in range(self.n):
            self.world.send(node, [kind, self.phase, pair])

    def write(self, value: str | None) -> None:
        self.value = value
        self.ask("query")

    def read(self) -> None:
        self.write(None)

    def receive(self, sender: int, message: Any) -> None:
        kind, phase, pair = message
        if kind == "query":
            self.world.send(sender, ["holds", phase, self.held])
        elif kind == "store":
            if pair[0] > self.held[0]:
                self.held = pair
            self.world.send(sender, ["stored", phase, pair])
        elif phase == self.phase:
            self.answers[sender] = pair
            if len(self.answers) > self.n // 2:
                self.phase += 1
                tag, value = max(self.answers.values(), key=lambda each: each[0])
                if kind == "stored":
                    self.world.output("ok" if self.value else value)
                elif self.value:
                    self.ask("store", [[tag[0] + 1, self.me], self.value])
                else:
                    self.ask("store", [tag, value])
