"""The course exercises, in order. Each has a module here, and a starter file, a documentation page and a
solution of the same name.
"""

from comity.learn.course.exercises import abd, broadcast, byzantine, checker, clocks, commit, crdts, paxos

EXERCISES = {
    "clocks": clocks.TASKS,
    "broadcast": broadcast.TASKS,
    "crdts": crdts.TASKS,
    "checker": checker.TASKS,
    "abd": abd.TASKS,
    "commit": commit.TASKS,
    "paxos": paxos.TASKS,
    "byzantine": byzantine.TASKS,
}


def exercise_named(word: str) -> str:
    """Return an exercise's name, given its name or number. Raises `ValueError`."""
    for number, name in enumerate(EXERCISES, 1):
        if word in (name, str(number)):
            return name
    raise ValueError(f"unknown exercise {word!r}; choose 1 to {len(EXERCISES)}, or {', '.join(EXERCISES)}")
