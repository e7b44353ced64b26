"""Base class for message-passing exercises, in which an adversary controls the delivery of each message.

Uniformly random delivery rarely breaks a quorum protocol. The adversary therefore works in episodes: it lets
one request make a few hops (rounds of deliveries), usually within a bare majority, may stop in the middle of
a hop, and delays the remaining messages.

The classic mistakes still show in only one of hundreds of such runs. So if an exercise has
`scripted_schedules` that fit the task, half of the runs follow one of them, a *trap*: a fixed schedule that
never inspects messages. Its roles a to d are assigned at random. Its tokens are:

    a! a?   a receives a write request, or a read request
    a#      a restarts
    ab      the messages sent during the previous token arrive at a and b; `aab`: twice at a
    ab*     a and b continue the last request between themselves
    a>b     all in-flight messages from a to b arrive; `a>>b`: all that were ever sent
"""

import json
from collections import Counter
from typing import Any, NamedTuple

from comity.learn.course.run import MAX_STEPS, RESOURCE_LIMIT_RULE, RuleViolation, Run, Step, show
from comity.learn.course.sandboxes import Reply
from comity.replica import SeededRng

DUPLICATES, LOSS, RESTARTS, STOPS = "duplicates", "loss", "restarts", "stops"
"""The faults that a task can enable. `STOPS` are permanent crashes."""
MESSAGE_BYTES, MAX_MESSAGES_PER_HOP, SHOWN_STATE_CHARS = 1000, 25, 100
SYLLABLES = tuple(first + second for first in "bdklmrst" for second in "aeiou")
"""The syllables from which `unique_value` builds readable values."""
MessageId = tuple[int, int, int, int]
"""A message's ID: move number, sender, target, and position among the call's messages to that target. It
stays the same when shrinking removes other moves.
"""


class SentMessage(NamedTuple):
    """A sent message, with the index of the step that sent it."""

    sender: int
    target: int
    message: str
    step: int


class Network(Run):
    """A message-passing run. Each exercise implements `request` and checks results in `output`."""

    networked = True
    episodes = 8
    """The maximum number of episodes in a run without a scripted schedule."""
    scripted_schedules: tuple[str, ...] = ()

    def start(self) -> None:
        self.sent_messages: dict[MessageId, SentMessage] = {}
        self.in_flight: dict[MessageId, None] = {}
        """The undelivered messages, as a set in the order of sending."""
        self.alive = list(self.nodes)
        self.unused_numbers = list(range(1000))
        super().start()

    def request(self, node: int, rng: SeededRng, sign: str = "") -> None:
        """Make an adversary move that gives the node a client request. In a scripted schedule, `sign` is `!`
        for a write or `?` for a read.
        """
        raise NotImplementedError

    def output(self, node: int, value: Any) -> None:
        """Check a value that a node has output."""
        raise NotImplementedError

    def nodes_to_crash(self, rng: SeededRng) -> list[int]:
        """Choose the nodes that crash permanently: as many as possible while a majority survives."""
        return rng.shuffled(self.nodes)[: (len(self.nodes) - 1) // 2]

    def unique_value(self, rng: SeededRng) -> str:
        """Return a value that is unique in this run and does not reveal when it was created."""
        return f"{rng.pick(SYLLABLES)}-{self.unused_numbers.pop(rng.below(len(self.unused_numbers))):03}"

    def observe(self, node: int, reply: Reply) -> None:
        effects, counts = self.steps[-1].effects, Counter[int]()
        if reply.saved:
            self.saved_states[node] = reply.saved
            more = "..." if len(reply.saved) > SHOWN_STATE_CHARS else ""
            effects.append(f"saves {reply.saved[:SHOWN_STATE_CHARS]}{more}")
        for target, message in reply.sent:
            if type(target) is not int or target not in self.nodes:
                raise RuleViolation(
                    "error", f"node {node} sends to {show(target)}; valid IDs are {show(*self.nodes)}"
                )
            if len(message) > MESSAGE_BYTES:
                raise RuleViolation(
                    RESOURCE_LIMIT_RULE, f"node {node} sends a message of more than {MESSAGE_BYTES:,} bytes"
                )
            if len(self.sent_messages) >= MAX_STEPS:
                raise RuleViolation(
                    RESOURCE_LIMIT_RULE, f"the nodes send more than {MAX_STEPS:,} messages in one run"
                )
            counts[target] += 1
            name = self.move_number, node, target, counts[target]
            self.sent_messages[name] = SentMessage(node, target, message, len(self.steps) - 1)
            self.in_flight[name] = None
        if counts:
            effects.append(f"sends to {show(*counts)}")
        for value in reply.outputs:
            if (words := f"outputs {show(value)}") not in effects:
                effects.append(words)
            try:
                self.output(node, value)
            except RuleViolation:
                self.steps[-1].violates_rule = True
                raise

    def mark_conflicting_output(self, node: int, value: Any) -> None:
        """Highlight the step in which `node` first output `value`, which the latest output contradicts."""
        words = f"outputs {show(value)}"
        next(step for step in self.steps if step.node == node and words in step.effects).violates_rule = True

    def attack(self, rng: SeededRng) -> None:
        shaky = rng.pick((0.0, 0.15, 0.4)) if RESTARTS in self.enabled_faults else 0
        traps = [trap for trap in self.scripted_schedules if ("d" in trap) == (len(self.nodes) == 4)]
        traps = [trap for trap in traps if ("#" in trap) == (RESTARTS in self.enabled_faults)]
        if traps and rng.chance(0.5):
            self._run_scripted_schedule(rng.pick(traps), rng)
        else:
            for _ in range(rng.between(1, self.episodes)):
                self._episode(rng, shaky)
        for node in self.nodes_to_crash(rng) if STOPS in self.enabled_faults else ():
            self.make_move("stop", node)
        if LOSS in self.enabled_faults and rng.chance(0.7):
            self.make_move("lose")

    def _run_scripted_schedule(self, trap: str, rng: SeededRng) -> None:
        roles = dict(zip("abcd", rng.shuffled(self.nodes), strict=False))
        asked = began = 0
        for word in trap.split():
            group = [roles[letter] for letter in word if letter in roles]
            previous, began = began, self.move_number
            if word[-1] in "!?":
                asked = self.move_number
                self.request(group[0], rng, word[-1])
            elif "#" in word:
                self.make_move("restart", *group)
            elif ">" in word:
                for name in list(self.sent_messages if ">>" in word else self.in_flight):
                    if list(name[1:3]) == group:
                        self.make_move("deliver", name)
            else:
                hops, since, senders = (5, asked, group) if "*" in word else (1, previous, list(self.nodes))
                for _ in range(hops):
                    hop = [name for name in self.in_flight if name[0] > since and name[1] in senders]
                    for name in rng.shuffled([n for n in hop for node in group if n[2] == node])[
                        :MAX_MESSAGES_PER_HOP
                    ]:
                        self.make_move("deliver", name)

    def _episode(self, rng: SeededRng, shaky: float) -> None:
        """Start one request and deliver a few hops of its messages. Then restart each node with probability
        `shaky`.
        """
        first, *others = rng.shuffled(self.nodes)
        size = len(others) if rng.chance(0.15) else len(self.nodes) // 2
        stale, since = rng.pick((0.0, 0.0, 0.2, 0.7)), self.move_number
        duplicates = DUPLICATES in self.enabled_faults
        self.request(first, rng)
        for left in reversed(range(rng.pick((1, 2, 3, 3, 4, 4, 4, 4, 5)))):
            if rng.chance(0.1):
                others = rng.shuffled(others)
            if rng.chance(0.12):
                self.request(rng.pick(self.nodes), rng)
            group = {first, *others[:size]}
            pool = self.sent_messages if duplicates and rng.chance(0.15) else self.in_flight
            hop = [name for name in pool if name[2] in group and (name[0] > since or rng.chance(stale))]
            since, broken = self.move_number, not left and rng.chance(0.4)
            for name in rng.shuffled(hop)[: (len(hop) + 1) // 2 if broken else MAX_MESSAGES_PER_HOP]:
                for _ in range(1 + (duplicates and rng.chance(0.15))):
                    self.make_move("deliver", name)
        for node in self.nodes:
            if rng.chance(shaky):
                self.make_move("restart", node)

    def drain(self) -> None:
        """Deliver messages until none are in flight."""
        while self.in_flight:
            self.make_move("deliver", next(iter(self.in_flight)))

    def run_fault_free_phase(self) -> None:
        self.steps.append(Step(None, "fault-free phase begins: every message is delivered"))
        self.drain()

    def tick_all(self) -> None:
        """Call `tick` on every live node, and deliver all resulting messages."""
        for node in self.alive:
            self.make_move("tick", node)
            self.drain()

    def deliver(self, name: MessageId) -> bool:
        """Deliver a sent message, possibly for a second time. Return False if it was never sent or its target
        has crashed.
        """
        again = "" if name in self.in_flight else " again"
        self.in_flight.pop(name, None)
        letter = self.sent_messages.get(name)
        if not letter or letter.target not in self.alive:
            return False
        message = json.loads(letter.message)
        step = Step(
            letter.target, f"receive({show(letter.sender, message)}){again}", "receive", [letter.step]
        )
        self.call(letter.target, "receive", letter.sender, message, step=step)
        return True

    def tick(self, node: int) -> None:
        self.call(node, "tick")

    def lose(self) -> None:
        """Drop all messages that are in flight."""
        self.steps.append(Step(None, f"all in-flight messages are dropped ({len(self.in_flight)})", "fault"))
        self.in_flight.clear()

    def stop(self, node: int) -> None:
        """Crash a node permanently."""
        self.alive.remove(node)
        self.steps.append(Step(node, "crashes permanently", "fault"))

    def restart(self, node: int) -> None:
        """Crash a node and restart it with the state that it last saved."""
        self.sandboxes.kill(node)
        self.boot(
            node, step=Step(node, f"restarts with saved state {self.saved_states[node][:160]}", "fault")
        )
