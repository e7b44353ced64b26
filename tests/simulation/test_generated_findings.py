"""Small cases in which the generated workload has found faults. The model supplies the right replies."""

from pathlib import Path

import pytest

from comity.simulator.commands.steps import (
    Command,
    LoadFunctions,
    Pipeline,
    Script,
    Step,
    Transaction,
    command,
)
from comity.simulator.generate import run_case
from comity.simulator.settings import Case, Round, Session, Settings, decode_case

SHARDED = "KEYSPACE ALTER default SHARDS 3"
KEYSPACE = "KEYSPACE CREATE t REPLICATION raft"
WEIGHTS = "RPUSH l a b c; MSET wa 3 wb 2 wc 1 t:a 2 t:b 3 t:c 1"
SMALL_READ_BUDGET = {"node.clients.manager.READ_BYTES_PER_TURN": 64}


def commands(text: str) -> tuple[Command, ...]:
    return tuple(command(*each.split()) for each in text.split(";") if each)


def check(setup: str, *sessions: tuple[Step, ...], node: int = 1, thresholds: dict[str, int] | None = None):
    """Run the sessions three times, since their timing differs each time."""
    together = tuple(Session(node=node, steps=steps) for steps in sessions)
    rounds = tuple(Round(at_ms=at, setup=() if at else commands(setup), sessions=together) for at in range(3))
    result = run_case(Case(seed=1, nodes=3, settings=Settings(thresholds=thresholds or {}), rounds=rounds))
    assert result.violation is None, result.violation.detail
    assert not result.undecided_rounds


@pytest.mark.parametrize(("setup", "pattern"), [(SHARDED, "w*"), (KEYSPACE, "t:*")])
def test_sort_reads_the_keys_of_its_patterns_in_other_shards(setup: str, pattern: str) -> None:
    sorts = f"SORT_RO l BY {pattern}; SORT l ALPHA GET {pattern} STORE m; MULTI; SORT l BY {pattern}; EXEC"
    check(setup, commands(f"{WEIGHTS}; {sorts}"))


def test_missing_database_answers_the_reads_of_the_newest_format() -> None:
    check("", commands("SELECT 1; DIGEST a"))


def test_function_load_is_rejected_at_maxmemory_when_default_is_sharded() -> None:
    check(f"{SHARDED}; CONFIG SET maxmemory 1", (LoadFunctions(1),))


def test_proxied_fetch_survives_the_end_of_a_turns_read_budget() -> None:
    setup = f"{KEYSPACE} REPLICAS 2 NODES 1,2; SET t:a {'a' * 100}"
    copies = [commands(f"COPY t:a copy{number} REPLACE") for number in range(4)]
    check(setup, *copies, node=3, thresholds=SMALL_READ_BUDGET)


def test_flushall_waits_for_a_swap() -> None:
    flushes = (Pipeline(commands("FLUSHALL;" * 20)),)
    check("", commands("SWAPDB 0 1; SWAPDB 0 1"), flushes, flushes)


def test_watch_sees_a_key_that_a_cross_shard_script_creates_and_deletes() -> None:
    script = Script(commands("SADD t:e a; DEL t:e"), ("t:e", "other"))
    check(KEYSPACE, (Transaction(commands("PING"), ("t:e",), (script,)),))


def test_unknown_command_behind_a_function_load_that_waits_for_the_catalogue() -> None:
    check("", (Pipeline((LoadFunctions(1), command("NOSUCH"), LoadFunctions(2), command("NOSUCH"))),), node=2)


def test_retries_behind_a_lock_do_not_keep_out_its_decision() -> None:
    saved = Path(__file__).parent / "cases" / "retries-behind-a-lock.json"
    assert run_case(decode_case(saved.read_bytes())).violation is None


def test_blocking_xread_that_names_a_stream_twice() -> None:
    check("XADD x 1-0 f v", commands("XREAD BLOCK 2 STREAMS x x $ 0"))
