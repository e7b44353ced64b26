"""Runs each seed in a fork of the same state, several at once, and yields their outcomes in order.

A child asks for a rerun if it cannot continue where it is: alone, before it changes a file that others may
use, or in the parent, for a skip or a breakpoint.
"""

import asyncio
import os
import sys
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from functools import cache, partial
from pathlib import Path
from types import BuiltinFunctionType
from typing import Any, NoReturn

from comity.blocks.cluster import SimulatedCluster
from comity.blocks.programs.run.misses import Tally, failing_on_misses
from comity.blocks.programs.seeds.forks import Fork
from comity.blocks.programs.seeds.outcomes import Failure, Outcome
from comity.blocks.programs.seeds.preloads import Preloads
from comity.blocks.programs.seeds.seed_files import watch_outside
from comity.blocks.programs.seeds.stand_ins import ErrorDescription
from comity.blocks.programs.stdlib.clocks import inherit_clocks, stored_clocks

MAX_AHEAD_PER_JOB = 16
"""How far the seeds may get ahead of a slow one."""
RENDERED = "comity_rendered"
"""The attribute of a stand-in that holds the result of `Forking.render`."""


class _Rerun(Enum):
    ALONE = auto()
    IN_PARENT = auto()


@dataclass
class _Answer:
    outcome: Outcome
    """Its failure travels in the other fields."""
    tally: Tally
    failure: tuple[ErrorDescription, str, object] | None
    rendered: object
    preloads: Preloads


@cache
def _warm_up() -> None:
    """Do once what each child would do on its first run."""
    cluster = SimulatedCluster()
    cluster.execute(1, "SET", "key", 1)
    cluster.run_async(asyncio.sleep(0))


@dataclass
class Forking:
    """`changed` and `render` run in the child, and return plain data.

    `changed` names what a run has changed for the parent to check, and `render` describes a failure while
    its frames still exist. Within `own_folder`, no two seeds use the same file.
    """

    jobs: int = 1
    own_folder: Path | None = None
    changed: Callable[[], str | None] = lambda: None
    render: Callable[[BaseException], object] = lambda _: None
    _clocks: list[BuiltinFunctionType] = field(default_factory=list, init=False)
    _module_count: int = field(default=0, init=False)
    """When `_clocks` were found."""

    def outcomes(self, attempt: Callable[[int], Outcome], seeds: Sequence[int]) -> Generator[Outcome]:
        """Yield `attempt(seed)` for each seed. Closing the generator ends all children."""
        __tracebackhide__ = True
        _warm_up()
        forks: list[Fork[_Answer | _Rerun]] = []
        """Those of the next seeds."""
        jobs, done = self.jobs, 0
        try:
            while done < len(seeds):
                if self._module_count != len(sys.modules):
                    self._clocks, self._module_count = stored_clocks(), len(sys.modules)
                width = jobs if done else 1  # The first one imports what the others need.
                while not (forks and forks[0].is_done):
                    is_busy = sum(not each.is_done for each in forks) >= width
                    if is_busy or len(forks) >= min(len(seeds) - done, MAX_AHEAD_PER_JOB * width):
                        Fork.wait_for_any(forks)
                    else:
                        Fork(
                            partial(self._in_child, attempt, seeds[done + len(forks)], width > 1),
                            forks.append,
                        )
                seed = seeds[done]
                answer = _result(forks.pop(0), seed)
                if isinstance(answer, _Rerun):
                    while forks:
                        forks.pop().close()
                    if answer is _Rerun.ALONE:
                        jobs = 1
                        continue
                    answer, self._module_count = attempt(seed), 0
                done += 1
                yield answer
        finally:
            for fork in forks:
                fork.close()

    def _in_child(
        self,
        attempt: Callable[[int], Outcome],
        seed: int,
        has_company: bool,
        leave: Callable[[_Rerun], NoReturn],
    ) -> _Answer | _Rerun:
        modules, environment, unraisable = set(sys.modules), dict(os.environ), list[object]()
        inherit_clocks(self._clocks)
        sys.unraisablehook = lambda details: unraisable.append(details.exc_type)
        on_use: Any = partial(leave, _Rerun.ALONE) if has_company else lambda: None
        watch_outside(self.own_folder, on_use, partial(leave, _Rerun.IN_PARENT))
        with failing_on_misses() as tally:
            try:
                outcome = attempt(seed)
            except BaseException:  # noqa: BLE001
                return _Rerun.IN_PARENT
        preloads = Preloads.since(modules, environment)
        if (failure := outcome.failure) is None:
            changed = "pytest's list of unraisable exceptions" if unraisable else self.changed()
            return _Answer(replace(outcome, changed=changed), tally, None, None, preloads)
        described = ErrorDescription.of(failure.error), failure.verdict, failure.signature
        return _Answer(replace(outcome, failure=None), tally, described, self.render(failure.error), preloads)


def _result(fork: Fork[_Answer | _Rerun], seed: int) -> Outcome | _Rerun:
    try:
        answer = fork.result()
    except ChildProcessError as error:
        return Outcome(seed, Failure.of(error.with_traceback(None)))
    if isinstance(answer, _Rerun):
        return answer
    with failing_on_misses() as tally:
        tally.add(answer.tally)
    answer.preloads.adopt()
    if answer.failure is None:
        return answer.outcome
    description, verdict, signature = answer.failure
    vars(stand_in := description.stand_in())[RENDERED] = answer.rendered
    return replace(answer.outcome, failure=Failure(stand_in, verdict, signature))
