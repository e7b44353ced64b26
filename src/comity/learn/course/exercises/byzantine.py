"""Exercise 8: synchronous Byzantine agreement (Berman, Garay and Perry 1989).

A message is 0, 1 or absent, so the adversary can produce every faulty behaviour without knowing the
algorithm.
"""

from typing import Any

from comity.learn.course.run import RuleViolation, Run, Step, Task, show
from comity.replica import SeededRng

LIES: tuple[tuple[int | None, ...], ...] = ((0,), (1,), (None,), (0, 1), (0, 1, None))
"""The sets of messages that a Byzantine node may spread over the correct nodes; None is no message."""


def _distribute_bits(nodes: list[int], bits: tuple[int | None, ...], rng: SeededRng) -> dict[int, int | None]:
    """Assign one of `bits` to each node at random and as evenly as possible, because an even split is the
    hardest to resolve.
    """
    return dict(zip(nodes, rng.shuffled((rng.shuffled(bits) * len(nodes))[: len(nodes)]), strict=True))


class Generals(Run):
    """A run in which the adversary first scripts the Byzantine nodes' messages, and `finish` then executes
    all rounds.
    """

    def start(self) -> None:
        self.max_faulty = (len(self.nodes) - 1) // 3
        self.rounds = (2 if len(self.nodes) > 4 * self.max_faulty else 3) * (self.max_faulty + 1)
        self.solution_class_name = "Queen" if len(self.nodes) > 4 * self.max_faulty else "King"
        self.input_bits: dict[int, int] = {}
        """The input values of the correct nodes."""
        self.byzantine_messages: dict[tuple[int, int], dict[int, int | None]] = {}
        """The bit for each recipient, by (round, Byzantine sender)."""

    def attack(self, rng: SeededRng) -> None:
        suspects = self.nodes[
            : rng.pick((self.max_faulty, self.max_faulty, self.max_faulty + 1, len(self.nodes)))
        ]
        traitors = rng.shuffled(suspects)[: self.max_faulty]
        loyal = [node for node in self.nodes if node not in traitors]
        self.make_move("cast", _distribute_bits(loyal, rng.pick(((0,), (1,), *[(0, 1)] * 8)), rng))
        faces: dict[int, int | None] = dict(self.input_bits)
        fickle, united = rng.pick((0.0, 0.3, *[1.0] * 6)), rng.chance(0.8)
        mixed = rng.chance(0.3)
        for round_ in range(self.rounds):
            for traitor in traitors:
                if (traitor == traitors[0] or not united) and rng.chance(fickle):
                    faces = _distribute_bits(loyal, rng.pick(LIES) if mixed else (0, 1), rng)
                self.make_move("lie", round_, traitor, faces)

    def cast(self, bits: dict[int, int]) -> None:
        """Choose the correct nodes and their input bits. All other nodes are Byzantine."""
        self.input_bits = bits

    def lie(self, round_: int, traitor: int, faces: dict[int, int | None]) -> None:
        """Script what a Byzantine node sends in one round: `faces` maps each recipient to a bit, or to None
        for no message.
        """
        self.byzantine_messages[round_, traitor] = {
            node: bit for node, bit in faces.items() if bit is not None
        }

    def _round(self, round_: int) -> None:
        """Run one round: collect the correct nodes' bits, then deliver them with the scripted lies."""
        heading = Step(None, f"round {round_}")
        self.steps.append(heading)
        said = {
            node: self._call_for_bit(node, "speak", round_, silent=True, step=heading)
            for node in self.input_bits
        }
        heading.effects = [each for each in heading.effects if each.startswith("prints")]
        forged = {}
        for traitor in self.nodes:
            if faces := self.byzantine_messages.get((round_, traitor)):
                forged[traitor] = faces, len(self.steps)
                words = ", ".join(f"{bit} to node {node}" for node, bit in faces.items())
                self.steps.append(Step(traitor, f"sends {words}", "fault"))
        for node in self.input_bits:
            heard = [forged[each][0].get(node) if each in forged else said.get(each) for each in self.nodes]
            causes = [step for faces, step in forged.values() if node in faces]
            step = Step(node, f"sent {said[node]}; hear({round_}, {heard})", "receive", causes)
            self.call(node, "hear", round_, heard, step=step)

    def _call_for_bit(
        self, node: int, method: str, *given: int, silent: bool = False, step: Step | None = None
    ) -> Any:
        """Call a method of the solution and check that it returns a bit, or None if `silent` allows that."""
        bit = self.call(node, method, *given, step=step)
        if bit not in (0, 1) and not (silent and bit is None):
            raise RuleViolation("error", f"{method} of node {node} returns {show(bit)}, which is not a bit")
        return None if bit is None else int(bit)

    def finish(self) -> None:
        for node in self.nodes:
            if node in self.input_bits:
                self.boot(
                    node,
                    self.max_faulty,
                    self.input_bits[node],
                    step=Step(node, f"starts with {self.input_bits[node]}"),
                )
            else:
                self.steps.append(Step(node, "is Byzantine", "fault"))
        for round_ in range(self.rounds):
            self._round(round_)
        deciders = {self._call_for_bit(node, "decide"): node for node in self.input_bits}
        for bit, node in deciders.items():
            if bit not in self.input_bits.values():
                raise RuleViolation(
                    "validity", f"all correct nodes start with {1 - bit}, but node {node} decides {bit}"
                )
        if len(deciders) > 1:
            for step in self.steps[-len(self.input_bits) :]:
                step.violates_rule = step.node in deciders.values()
            raise RuleViolation(
                "agreement", f"correct node {deciders[0]} decides 0, but correct node {deciders[1]} decides 1"
            )


TASKS = (
    Task("one-of-five", Generals, 120, 5),
    Task("one-of-four", Generals, 400, 4),
    Task("two-of-seven", Generals, 60, 7),
)
