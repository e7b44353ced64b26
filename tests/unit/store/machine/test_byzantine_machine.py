"""Byzantine replicas compare replies and checkpoints, so these must be byte-identical on all of them."""

import random

import pytest
from tests.support.state_machines import SMALL
from tests.support.type_commands import GRAMMAR, OTHERS, fill_template, templates

from comity.formats.versions import SUPPORTED
from comity.store.engines.memory import MemoryEngine
from comity.store.execution import POSTPONED
from comity.store.limits import ReplicatedLimits, StoreLimits
from comity.store.machine.batch_dedup import FIRST_SESSION_ORIGIN
from comity.store.machine.byzantine_machine import ByzantineStateMachine
from comity.store.old_formats import WITH_ENGINES
from comity.store.payloads.batches import Batch
from comity.store.state.change_feed import UNWATCHED

ALL = [template for kind in GRAMMAR for template in templates(kind)]
ALL += [*OTHERS.split("|"), "FLUSHALL", "PEXPIRE K 1500", "RANDOMKEY", "SCAN 0", "KEYS *", "MEMORY USAGE K"]


def chunks(machine: ByzantineStateMachine) -> list[tuple[bytes, bytes, bytes]]:
    if job := machine.begin_flush():
        job.run()
        machine.end_flush(job)
    found: list[tuple[bytes, bytes, bytes]] = []
    while (cursor := found[-1][1] if found else b"") or not found:
        chunk = machine.checkpoint_chunk(cursor, machine.applied, 1024, [machine.applied])
        assert chunk is not None
        found.append((cursor, chunk.next_cursor, chunk.data))
    return found


def copy_of(machine: ByzantineStateMachine) -> ByzantineStateMachine:
    other = ByzantineStateMachine(1, MemoryEngine(), SMALL, (2, 1), UNWATCHED)
    for chunk in chunks(machine):
        other.stage_chunk(machine.applied, 1, b"", *chunk)
    other.install_staged()
    return other


@pytest.mark.slow_after_first
@pytest.mark.ci_cases("0", "1", "2", "113")
@pytest.mark.parametrize("seed", [*range(20), 113])
def test_replies_and_checkpoints_are_identical_despite_flushes_and_snapshots(seed: int) -> None:
    rng = random.Random(seed)
    quiet, busy = (ByzantineStateMachine(1, MemoryEngine(), SMALL, (node, 1), UNWATCHED) for node in (1, 2))
    for index in range(1, 60):
        stock, signed = ([fill_template(rng, rng.choice(ALL)) for _ in range(5)] for _ in range(2))
        stock.append([b"CLIENT", b"ONCE", b"%d" % rng.randrange(20), b"1", b"INCR", b"once"])
        batches = [Batch(1, 1, index, 0, 0, 2, stock), Batch(FIRST_SESSION_ORIGIN, 0, index, 0, 0, 2, signed)]
        format_ = SUPPORTED.newest if index > 3 * seed else WITH_ENGINES
        first, second = (
            each.apply_block(index, 1, 300 * index, batches, format_)[-1] for each in (quiet, busy)
        )
        assert first == second, signed
        if rng.random() < 0.3:
            chunks(busy)
        if rng.random() < 0.1:
            busy = copy_of(busy)
    assert chunks(quiet) == chunks(busy)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("seed", range(10))
def test_budget_ends_a_block_at_the_same_command_on_all_replicas(seed: int) -> None:
    rng = random.Random(seed)
    limits = StoreLimits(replicated=ReplicatedLimits(made_per_entry=40, visited_per_entry=3))
    machines = [ByzantineStateMachine(1, MemoryEngine(), limits, (node, 1), UNWATCHED) for node in (1, 2)]
    postponed = 0
    for index in range(1, 80):
        stock, signed = ([fill_template(rng, rng.choice(ALL)) for _ in range(8)] for _ in range(2))
        batches = [
            Batch(1, 1, index, 0, 0, 2, stock, refusals=machines[0].rejected_batch_count(1)),
            Batch(FIRST_SESSION_ORIGIN, 0, index, 0, 0, 2, signed),
        ]
        first, second = (
            each.apply_block(index, 1, index, batches, SUPPORTED.newest)[-1] for each in machines
        )
        assert first == second, (stock, signed)
        postponed += POSTPONED in (first.replies or ())
    assert postponed
    assert chunks(machines[0]) == chunks(machines[1])
