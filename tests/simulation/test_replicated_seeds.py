"""A replicated object on a simulated cluster, with partitions and crashes of nodes and copies."""

import itertools
import random
from contextlib import suppress

import pytest
from tests.support.format_1_objects import copy_of
from tests.support.ledger_checks import checked_ledgers
from tests.support.replicated_objects import Registers, check, outcome_of, random_call

from comity.blocks import CopyStoppedError, IndeterminateError, ReplicatedObject, SimulatedCluster
from comity.blocks.replicated.protocol import checkpoints, entries, format_1
from comity.blocks.replicated.protocol import copy as protocol
from comity.blocks.replicated.protocol.position import Position
from comity.blocks.replicated.protocol.waiters import Waiters
from comity.blocks.replicated.simulated import SimulatedDriver
from comity.units import SECOND_NS

NODES = (1, 2, 3)


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    """Make snapshots, trims, reloads and late batches frequent."""
    monkeypatch.setattr(checkpoints, "CHECKPOINT_BYTES", 400)
    monkeypatch.setattr(format_1, "VOTING_S", 0.3)
    monkeypatch.setattr(entries, "WINDOW", 12)


@pytest.fixture(autouse=True)
def delayed_appends(monkeypatch):
    """Let some appends time out, and reach their node afterwards. They may then follow their own retry."""
    send = SimulatedDriver._send

    def send_late(driver, command):
        with suppress(ConnectionRefusedError):
            driver._simulation.submit(driver.node, *command)

    def send_or_delay(driver, command):
        rng = random.Random(driver.cluster.world.now_ns)
        if command[0] == "XADD" and rng.random() < 0.05:
            driver.cluster.world.after(rng.randrange(SECOND_NS // 2), send_late, driver, command)
            driver._resume_after(0, IndeterminateError("INDETERMINATE timed out"))
        else:
            send(driver, command)

    monkeypatch.setattr(SimulatedDriver, "_send", send_or_delay)


class Waits:
    """Waits on random copies until given values are written. Some never are, and some waits are cancelled."""

    def __init__(self, seed):
        self.rng, self.waits = random.Random(seed), []

    def start(self, copies, value, events):
        copy, seen = copies[self.rng.choice(NODES)], []
        acknowledged = {result for _, kind, result in events if kind == "ok"} - {None}

        def condition(state):
            seen.append(list(state.writes))
            return value in state.writes

        self.waits.append((copy, value, acknowledged, seen, copy.when(condition)))
        if self.rng.random() < 0.1:
            self.rng.choice(self.waits)[-1].cancel()

    def check(self, copies, writes):
        for copy, value, acknowledged, seen, future in self.waits:
            assert all(each == writes[: len(each)] for each in seen), "a waiter saw a state that never was"
            assert all(acknowledged <= set(each) for each in seen), "a waiter saw a stale state"
            assert seen == sorted(seen, key=len), "a waiter went back in time"
            if future.cancelled():
                continue
            if copy in copies.values():
                assert future.done() == (value in writes), "a wake-up is lost, or has no cause"
                assert not future.done() or future.result() is True
            else:
                assert isinstance(future.exception(0), CopyStoppedError | None)


@checked_ledgers()
def simulate(seed):
    rng, cluster = random.Random(seed), SimulatedCluster(seed=seed)
    events, numbers, idle = [], itertools.count(), set(itertools.product(NODES, (1, 2)))
    waits = Waits(seed)

    def new_copy(node):
        return copy_of(
            Registers,
            cluster.client(node),
            timeout_s=rng.choice((0.5, 3, 30)),
            format=1 if seed % 3 == 2 else 2,
        )

    def start_calls():
        for client in sorted(idle):
            method, arguments = random_call(rng, number := next(numbers))
            if number % 3 == 0:
                waits.start(copies, number + waits.rng.randrange(-6, 12), events)
            idle.remove(client)
            events.append((client, "invoke", (method.__name__, arguments)))
            future = copies[client[0]].submit(method, *arguments)
            future.add_done_callback(lambda future, client=client: complete(client, future))

    def complete(client, future):
        events.append((client, *outcome_of(future)))
        idle.add(client)

    copies = {node: new_copy(node) for node in NODES}
    for _ in range(3):
        start_calls()
        cluster.run(rng.uniform(0.001, 0.006))  # The fault strikes while calls are in flight.
        victims = rng.choice(([cluster.leader() or 1], [rng.choice(NODES)], NODES))
        fault = rng.choice(("partition", "node", "process"))
        for node in victims:
            if fault != "partition":
                cluster.crash(node)
            elif node == victims[0]:
                cluster.partition(node)
            if fault == "process":
                copies[node].close()
                copies[node] = new_copy(node)
        for _ in range(10):
            start_calls()
            cluster.run(rng.choice((0.002, 0.02, 0.2, 0.6)))
        cluster.heal()
        for node in victims if fault != "partition" else ():
            cluster.restart(node)
        for _ in range(5):
            start_calls()
            cluster.run(rng.choice((0.002, 0.02, 0.2)))
    cluster.run_until(lambda: len(idle) == 2 * len(NODES), 60)
    cluster.run(3)
    writes = ReplicatedObject(Registers, cluster.client(1)).proxy.writes
    check(events, writes)
    cluster.run(0.2)  # The new copy may have decided a batch whose caller has crashed.
    waits.check(copies, writes)
    assert all(copy.proxy.writes == writes for copy in copies.values())
    return events


@pytest.mark.soak_after_first
@pytest.mark.parametrize(
    "seed", [*range(3), *(pytest.param(n, marks=pytest.mark.soak) for n in range(3, 200))]
)
def test_calls_are_linearizable_and_executed_once(seed):
    assert sum(kind == "ok" for _, kind, _ in simulate(seed)) >= 15


def test_same_seed_gives_same_history():
    assert simulate(7) == simulate(7)


def forget_callers(monkeypatch):
    admit = Position.admit

    def planted(position, batch):
        position.callers.pop(batch.caller, None)
        return admit(position, batch)

    monkeypatch.setattr(Position, "admit", planted)


def read_without_catching_up(monkeypatch):
    submit = protocol.Copy.submit

    def planted(copy, call):
        if call.name == "read" and copy._log.replica is not None:
            call.succeed(call.read(copy._log.replica.state))
        else:
            submit(copy, call)

    monkeypatch.setattr(protocol.Copy, "submit", planted)


def miss_changes(monkeypatch):
    serve = Waiters.serve
    monkeypatch.setattr(Waiters, "serve", lambda waiters, state, index: serve(waiters, state, index // 16))


def take_unknown_for_failed(monkeypatch):
    monkeypatch.setattr(protocol, "_NOT_EXECUTED", protocol._NOT_EXECUTED | {"INDETERMINATE"})


@pytest.mark.parametrize(
    ("plant", "symptom"),
    [
        (read_without_catching_up, "not linearizable"),
        (forget_callers, "executed twice"),
        (miss_changes, "wake-up is lost"),
        pytest.param(take_unknown_for_failed, "executed twice|failed call", marks=pytest.mark.soak),
    ],
)
def test_planted_bug_fails(plant, symptom, monkeypatch):
    plant(monkeypatch)
    with pytest.raises(AssertionError, match=symptom):
        list(map(simulate, range(20)))
