"""Collections stay identical across flushes, crashes and snapshots, and deleted rows leave the disk."""

import random

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule
from tests.support.state_machines import SMALL, Log, Replica
from tests.support.type_commands import GRAMMAR, OTHERS, fill_template, templates

from comity.store.engines import layout
from comity.store.persistence.flush import FlushJob
from comity.store.values.node import Node
from comity.store.values.tree import Tree

ALL = [template for kind in GRAMMAR for template in templates(kind)]


class Replicas(RuleBasedStateMachine):
    """Two replicas: `quiet` only applies entries, and `busy` also flushes, crashes and installs snapshots."""

    def __init__(self) -> None:
        super().__init__()
        self.log = Log()
        self.quiet, self.busy = Replica(self.log, limits=SMALL), Replica(self.log, limits=SMALL)
        self.job: FlushJob | None = None

    @rule(seed=st.integers(0, 1 << 32), count=st.integers(1, 12), passed_ms=st.integers(0, 2000))
    def run(self, seed: int, count: int, passed_ms: int) -> None:
        chooser = random.Random(seed)
        chosen = [
            chooser.choice([*OTHERS.split("|"), "FLUSHALL", "PEXPIRE K 1500", *ALL, *ALL])
            for _ in range(count)
        ]
        self.log.now_ms += passed_ms
        self.log.commands(*[fill_template(chooser, template) for template in chosen])
        assert self.quiet.catch_up() == self.busy.catch_up()

    @rule()
    def begin_flush(self) -> None:
        self.job = self.job or self.busy.machine.begin_flush()

    @rule()
    def end_flush(self) -> None:
        if self.job is not None:
            self.job.run()
            self.busy.machine.end_flush(self.job)
            self.job = None

    @rule(restarts=st.booleans())
    def crash(self, restarts: bool) -> None:
        if restarts:
            self.end_flush()
            self.busy.flush()
            self.busy.sync()
        self.busy.crash()
        self.job = None
        self.busy.catch_up()

    @rule(chunk_bytes=st.sampled_from([1, 50, 10_000]))
    def replace_by_a_copy(self, chunk_bytes: int) -> None:
        self.end_flush()
        self.busy.flush()
        if self.busy.machine.flushed:
            newcomer = Replica(self.log, limits=SMALL)
            newcomer.copy_from(self.busy, chunk_bytes)
            self.busy = newcomer

    @invariant()
    def replicas_agree(self) -> None:
        assert self.busy.machine.digest() == self.quiet.machine.digest()
        assert self.busy.machine.stats()["keys"] == self.quiet.machine.stats()["keys"]

    @rule()
    def no_rows_are_leaked(self) -> None:
        self.end_flush()
        self.busy.flush()
        self.busy.machine.applied += 0
        context = self.busy.machine._context
        reachable = {
            number
            for _, cell in context.walk()
            if cell[0].__class__ is not bytes
            for each in cell[0].trees
            for number in rows_of(each, each.root)
        }
        family = context.rows.family
        on_disk = {
            int.from_bytes(key[-12:], "big")
            for key, _ in self.busy.engine.scan(family, layout.prefix_end(family))
        }
        assert on_disk == reachable


def rows_of(of: Tree, node: Node) -> list[int]:
    if node.counts is None:
        return []
    return [*node.values, *(n for number in node.values for n in rows_of(of, of.nodes.rows.load(number)))]


TestReplicas = pytest.mark.slow(Replicas.TestCase)
TestReplicas.settings = settings(max_examples=100, stateful_step_count=30)
