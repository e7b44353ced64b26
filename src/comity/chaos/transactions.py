"""A cross-keyspace transaction workload: bank transfers and list appends through redis-py."""

import json
import time
from pathlib import Path
from typing import Any

import redis

from comity.chaos.guarantees import KEYSPACE_TIMEOUT_S, Addresses, RecordedWorkload, Worker, create_keyspaces
from comity.checkers.history import Outcome
from comity.checkers.recorder import Recorder
from comity.ops.outcomes import outcome_of

HISTORY_NAME = "transactions"
CLIENTS = 8
REPLICATION_BY_KEYSPACE = {"bank": ("raft", "SHARDS", "4"), "till": ("chain",), "safe": ("primary-backup",)}
"""Keyspace name -> the arguments that follow REPLICATION in its KEYSPACE CREATE command."""
ACCOUNTS = tuple(f"{name}:account{number}" for name in REPLICATION_BY_KEYSPACE for number in range(4))
LISTS = tuple(f"{name}:list{number}" for name in REPLICATION_BY_KEYSPACE for number in range(3))
RESOLVED_EVENT = '"event": "transaction left undecided"'
"""The text that a node logs when it resolves a transaction that another node began."""


class _BankClient(Worker):
    """A client that transfers money, checks the total balance, and appends to and reads lists."""

    def __init__(self, number: int, recorder: Recorder, *session: Any) -> None:
        super().__init__(f"{HISTORY_NAME} {number}", *session)
        self.number = number
        self.violations: list[str] = []
        self._recorder = recorder
        self._append_count = 0

    def run_operation(self, client: redis.Redis) -> bool:
        """Run one random transaction. Return False if the session must end."""
        what = self.rng.random()
        try:
            if what < 0.4:
                self._transfer(client)
            elif what < 0.6:
                self._check_total_balance(client)
            else:
                return self._run_list_transaction(client)
        except redis.RedisError as error:
            return outcome_of(error) is Outcome.FAIL
        return True

    def _transfer(self, client: redis.Redis) -> None:
        source, target = self.rng.sample(ACCOUNTS, 2)
        with client.pipeline(transaction=True) as pipe:
            pipe.decrby(source, 7)
            pipe.incrby(target, 7)
            pipe.execute()

    def _check_total_balance(self, client: redis.Redis) -> None:
        with client.pipeline(transaction=True) as pipe:
            for account in ACCOUNTS:
                pipe.get(account)
            found = pipe.execute()
        if sum(int(each or 0) for each in found):
            self.violations.append(f"the account balances must sum to zero, but a client read {found}")

    def _run_list_transaction(self, client: redis.Redis) -> bool:
        steps: list[list[Any]] = []
        with client.pipeline(transaction=True) as pipe:
            for key in self.rng.sample(LISTS, self.rng.randint(1, 3)):
                if self.rng.random() < 0.5:
                    self._append_count += 1
                    steps.append(["append", key, self.number * 1_000_000 + self._append_count])
                    pipe.rpush(key, steps[-1][2])
                else:
                    steps.append(["r", key, None])
                    pipe.lrange(key, 0, -1)
            process = self._recorder.process_of((self.number, self.sessions))
            self._recorder.invoke(process, "txn", None, steps, time_ns=time.monotonic_ns())
            try:
                found = pipe.execute()
            except redis.RedisError as error:
                refused = outcome_of(error) is Outcome.FAIL
                (self._recorder.fail if refused else self._recorder.info)(
                    process, time_ns=time.monotonic_ns()
                )
                return refused
        results = [
            [f, key, [int(each) for each in answer] if f == "r" else value]
            for (f, key, value), answer in zip(steps, found, strict=True)
        ]
        self._recorder.ok(process, results, time_ns=time.monotonic_ns())
        return True


class TransactionWorkload(RecordedWorkload):
    """A workload of transactions that span several keyspaces."""

    def __init__(self, addresses: Addresses, seed: int) -> None:
        super().__init__([HISTORY_NAME])
        self.address = addresses[0]
        session = addresses, seed, KEYSPACE_TIMEOUT_S
        self.bank_clients = [
            _BankClient(number, self.recorders[HISTORY_NAME], *session) for number in range(CLIENTS)
        ]
        self.clients = [*self.bank_clients]

    def create(self) -> None:
        """Create the keyspaces. Raise `NotConverged` on timeout."""
        create_keyspaces(
            self.address,
            {
                name: ("KEYSPACE", "CREATE", name, "REPLICATION", *words)
                for name, words in REPLICATION_BY_KEYSPACE.items()
            },
        )

    def balance_violations(self) -> list[str]:
        """Return each client's first report of balances that did not sum to zero."""
        return [found for teller in self.bank_clients for found in teller.violations[:1]]

    def count_resolved(self, logs: Path) -> int:
        """Count the transactions that a node other than their coordinator resolved, using the node logs."""
        names = {
            line
            for log in logs.glob("*.log")
            for line in log.read_text().splitlines()
            if RESOLVED_EVENT in line
        }
        return len({str(json.loads(line)["transaction"]) for line in names})
