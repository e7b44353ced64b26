"""What one Redis server promises a subscriber: every message, once, and in real-time order."""

from dataclasses import dataclass

from comity.replica import NEVER


@dataclass
class Published:
    """The times of one PUBLISH, as its client saw them."""

    sent_ns: int
    replied_ns: int = NEVER


class Inbox:
    """The messages of one connection. `published` has those of all clients, by their unique texts."""

    def __init__(self, published: dict[str, Published]) -> None:
        self.confirmed_ns = NEVER
        self._published = published
        self._received: set[str] = set()
        self._newest = ""
        """The received message that was sent last."""

    def add(self, text: str) -> str:
        """Record a message, and return which promise it breaks, or ""."""
        message, newest = self._published[text], self._published.get(self._newest)
        if text in self._received:
            return f"message {text} was repeated"
        self._received.add(text)
        if newest is None or message.sent_ns > newest.sent_ns:
            self._newest = text
        elif message.replied_ns < newest.sent_ns:
            return f"message {text} arrived after {self._newest}, which was published after its reply"
        return ""

    def missing(self, until_ns: int) -> list[str]:
        """Return the messages that the connection lacks, among those that had their replies by a time."""
        return [
            text
            for text, each in self._published.items()
            if self.confirmed_ns < each.sent_ns and each.replied_ns <= until_ns
            if text not in self._received
        ]
