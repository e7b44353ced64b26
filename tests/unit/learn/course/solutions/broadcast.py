from typing import Any


class Node:
    def __init__(self, me: int, n: int, world: Any) -> None:
        self.me, self.world, self.counts = me, world, [0] * n
        self.others = [node for node in range(n) if node != me]
        self.posts: list[Any] = []

    def broadcast(self, value: str) -> None:
        post = {"author": self.me, "after": list(self.counts), "value": value}
        self.receive(self.me, post)
        for node in self.others:
            self.world.send(node, post)

    def ready(self, post: Any) -> bool:
        caused = all(needed <= had for needed, had in zip(post["after"], self.counts, strict=True))
        return caused and post["after"][post["author"]] == self.counts[post["author"]]

    def receive(self, sender: int, message: Any) -> None:
        if "have" in message:
            for post in self.posts:
                if post["after"][post["author"]] >= message["have"][post["author"]]:
                    self.world.send(sender, post)
        elif message not in self.posts:
            self.posts.append(message)
            while post := next(filter(self.ready, self.posts), None):
                self.counts[post["author"]] += 1
                self.world.output(post["value"])

    def tick(self) -> None:
        for node in self.others:
            self.world.send(node, {"have": self.counts})
