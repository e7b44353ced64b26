"""Shows the steps of a task, asks before one that loses data, and runs them."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, NoReturn

from comity.ops.errors import CommandError

Report = Callable[[str], None]


def refuse(reason: str, exit_code: int = 1) -> NoReturn:
    """End a task that has not begun."""
    raise CommandError(reason, exit_code)


class BlockedError(CommandError):
    """A step has failed in a way that repeating the task does not change. The message says what does."""

    def __init__(self, message: str) -> None:
        super().__init__(message, 1)


class StepError(CommandError):
    """A step has failed. `faults` describe the nodes that may be why, which a repetition would meet again."""

    def __init__(self, cause: Exception, number: int, faults: Sequence[str] = ()) -> None:
        self.cause, self.number = cause, number
        lines = [str(cause), *(each for each in faults if each not in str(cause))]
        if not isinstance(cause, BlockedError):
            when = "once the cause is gone" if faults else "to continue"
            lines.append(f"stopped at step {number}; {when}, repeat the command")
        super().__init__("\n".join(lines), 1)


class Step(NamedTuple):
    """`text` is imperative, as in "install node 1 on 10.0.0.1"."""

    text: str
    action: Callable[[], object]


@dataclass
class Plan:
    """What remains to be done of a task."""

    result: str
    """What to print after the last step. A step may replace it."""
    steps: list[Step] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    losses: list[str] = field(default_factory=list)
    """What the task loses or interrupts. If there is anything, the operator must agree."""

    def add(self, text: str, action: Callable[[], object]) -> None:
        """Append a step."""
        self.steps.append(Step(text, action))

    def show(self, report: Report) -> None:
        """Print the steps, warnings and losses."""
        if self.steps:
            report("plan:")
        for number, step in enumerate(self.steps, 1):
            report(f"  {number}. {step.text}")
        for text in (*self.warnings, *self.losses):
            report(f"warning: {text}")

    def run(self, report: Report, agrees: Callable[[], bool], begin: Callable[[], object] = str) -> None:
        """Call `agrees` if the task has losses, then `begin`, and then the steps. Raises `CommandError`."""
        if self.losses and not agrees():
            raise CommandError("cancelled; nothing was changed", 1)
        begin()
        for number, step in enumerate(self.steps, 1):
            report(f"[{number}/{len(self.steps)}] {step.text}")
            try:
                step.action()
            except (CommandError, OSError) as error:
                raise StepError(error, number) from None
        report(self.result)
