"""Configurations of randomized quorum runs, with the consistency models that each must satisfy."""

from dataclasses import dataclass
from typing import Any

from tests.unit.protocols.quorum.cluster import MS, SECOND
from tests.unit.protocols.quorum.random_runs import SESSION_MODELS, Plan, Run, fast, violated

LINEARIZABLE_MODEL = ("linearizable",)
FIVE = (1, 2, 3, 4, 5)
SLOW_DISK: dict[str, Any] = {"sync": (20 * MS, 120 * MS), "loss": 0.2, "fault_ns": (20 * MS, 100 * MS)}
AGED: dict[str, Any] = {
    "removals": 0.6,
    "slow": 0.0,
    "clocks": False,
    "timeout_ns": 200 * MS,
    "operations": 60,
    "pause_ns": (10 * MS, 80 * MS),
    "fault_ns": (200 * MS, 800 * MS),
    "keys": 3,
    "options": fast(tombstone_grace_ns=600 * MS, hint_expiry_ns=100 * MS, collect_ns=20 * MS),
}
WIDE: dict[str, Any] = {"moves": True, "spare": (4, 5, 6, 7), "laggard": 7, "operations": 50, "keys": 4}
HINTED: dict[str, Any] = {
    "level": "eventual",
    "sessions": False,
    "numbers": FIVE,
    "loss": 0.3,
    "options": fast(n=3, w=3, sloppy=True, read_repair=False, anti_entropy_ns=100 * SECOND),
}


@dataclass(frozen=True)
class Claim:
    """The claim that runs of a plan satisfy `models` and converge.

    For plans without sessions, the check is that no acknowledged write is lost, whether or not anti-entropy
    has made the replicas identical.
    """

    plan: Plan
    models: tuple[str, ...] = LINEARIZABLE_MODEL

    def check(self, seed: int) -> None:
        """Run one seed and assert the claim."""
        run = Run(seed, self.plan)
        run.audit()
        if self.plan.sessions:
            assert not run.diverging()
        else:
            assert not run.lost()
        if self.models:
            assert not violated(run.history, self.models)


CLAIMS = {
    "majorities": Claim(Plan()),
    "removals": Claim(Plan(removals=0.4)),
    "three of five": Claim(Plan(numbers=FIVE, options=fast(n=3), keys=4)),
    "read one, write all": Claim(Plan(options=fast(r=1, w=3))),
    "write one, read all": Claim(Plan(options=fast(r=3, w=1), **SLOW_DISK)),
    "crashes before the disk": Claim(
        Plan(
            sync=(30 * MS, 150 * MS),
            loss=0.3,
            fault_ns=(5 * MS, 30 * MS),
            partitions=False,
            clocks=False,
            operations=40,
            options=fast(read_repair=False),
        )
    ),
    "views change": Claim(Plan(**WIDE)),
    "three of four, views change": Claim(
        Plan(numbers=(1, 2, 3, 4), spare=(5, 6), options=fast(n=3), keys=4, moves=True)
    ),
    "tombstones are collected": Claim(Plan(**AGED)),
    "sessions": Claim(Plan(level="session"), SESSION_MODELS),
    "sessions, three of five": Claim(Plan(level="session", numbers=FIVE, options=fast(n=3)), SESSION_MODELS),
    "sessions, views change": Claim(Plan(level="session", moves=True, spare=(4, 5)), SESSION_MODELS),
    "sessions over R+W <= N": Claim(Plan(level="session", options=fast(r=1, w=1)), SESSION_MODELS),
    "sessions with siblings": Claim(
        Plan(level="session", options=fast(conflicts="siblings")), SESSION_MODELS
    ),
    "eventual": Claim(Plan(level="eventual", options=fast(r=1, w=1)), ("eventual",)),
    "eventual, sloppy": Claim(
        Plan(level="eventual", numbers=FIVE, options=fast(n=3, sloppy=True)), ("eventual",)
    ),
    "eventual, sloppy siblings": Claim(
        Plan(
            level="eventual",
            numbers=FIVE,
            options=fast(n=3, r=1, w=1, conflicts="siblings", sloppy=True),
        ),
        ("eventual",),
    ),
    "hints": Claim(Plan(**HINTED), ()),
}
