"""Drivers that share a fake pooler, which has few servers, and queues or refuses further clients."""

import threading
import time
from collections import Counter, deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from itertools import count, product

import pytest
from tests.support.waiting import until

from comity.protocols.engine.contract import EngineError, NoConnectionLeft, Unavailable

pytestmark = pytest.mark.slow

REFUSALS = [
    "sorry, too many clients already",
    "no more connections allowed (max_client_conn)",
    "client connections exceeded (max_db_client_connections)",
    "Max client connections reached",
    "MaxClientsInSessionMode: max clients reached",
]


class Pooler:
    """In the mode "session", a client keeps its server. In the mode "refuse", it gets one at its login."""

    def __init__(self, mode, size):
        self.mode, self.free, self.queue = mode, list(range(size)), deque()
        self.changed, self.executed = threading.Condition(), Counter()
        self.refusal, self.logins = "", 0


class Client:
    """Stands for a `Connection`."""

    answered_s, login_s = float("-inf"), 0.0

    def __init__(self, pooler, _parameters):
        self.pooler, self.server, self.server_pid = pooler, None, None
        self.is_pooled, self.shares_server = pooler.mode != "refuse", False
        with pooler.changed:
            pooler.logins += 1
            if pooler.refusal or (pooler.mode == "refuse" and not pooler.free):
                raise Unavailable(pooler.refusal or REFUSALS[0])
            if pooler.mode == "refuse":
                self.server = pooler.free.pop()

    def has_input(self):
        return False

    def transact(self, statements, _given, timeout_s, *, writes, setup=""):
        from comity.server.external._postgresql_connection import Silent

        pooler = self.pooler
        with pooler.changed:
            if self.server is None:
                pooler.queue.append(self)
                is_served = pooler.changed.wait_for(
                    lambda: pooler.free and pooler.queue[0] is self, timeout_s
                )
                pooler.queue.remove(self)
                pooler.changed.notify_all()
                if not is_served:
                    raise (EngineError if writes else Silent)("no response")
                self.server = pooler.free.pop()
            self.shares_server |= self.server_pid not in (None, self.server)
            self.server_pid = self.server
            pooler.executed.update(statements)
        time.sleep(0.001)
        if pooler.mode == "transaction":
            self.close()
        self.answered_s = time.monotonic()
        return []

    def close(self):
        with self.pooler.changed:
            if self.server is not None:
                self.pooler.free.append(self.server)
            self.server = None
            self.pooler.changed.notify_all()


@pytest.fixture
def driver_of(monkeypatch):
    pytest.importorskip("psycopg")
    from comity.server.external import _postgresql_hosts, _postgresql_pool, postgresql

    for name in ("TURN_S", "ROOM_CHECK_INTERVAL_S", "RETRY_S"):
        monkeypatch.setattr(_postgresql_pool, name, 0.02)

    def make(pooler, patience_s=3.0):
        monkeypatch.setattr(_postgresql_hosts, "Connection", partial(Client, pooler))
        monkeypatch.setattr(_postgresql_hosts, "PATIENCE_S", patience_s)
        monkeypatch.setattr(_postgresql_pool, "FULL_SERVER_WAIT_S", patience_s)
        return stack.enter_context(closing(postgresql.connect("postgresql://a")))

    with ExitStack() as stack:
        yield make


def write(driver, name="write"):
    driver._run([name], {}, writes=True)


@pytest.mark.ci_cases(
    "session-1-1-1",
    "session-1-3-4",
    "session-2-3-1",
    "session-5-1-4",
    "transaction-1-1-1",
    "transaction-1-3-4",
    "transaction-2-3-1",
    "transaction-5-3-4",
    "refuse-1-1-4",
)
@pytest.mark.parametrize(
    ("mode", "size", "processes", "threads"),
    [*product(["session", "transaction"], [1, 2, 5], [1, 3], [1, 4]), *product(["refuse"], [1, 2], [1], [4])],
)
def test_every_write_runs_once_however_few_servers_there_are(driver_of, mode, size, processes, threads):
    pooler = Pooler(mode, size)
    drivers = [driver_of(pooler) for _ in range(processes)]
    names = [str(number) for number in range(20 * processes * threads)]
    with ThreadPoolExecutor(processes * threads) as pool:
        list(pool.map(write, drivers * len(names), names))
    assert pooler.executed == Counter(names)
    for driver in drivers:
        driver.close()
    until("all servers are free", lambda: len(pooler.free) == size and not pooler.queue)


def test_idle_process_makes_way_for_another(driver_of):
    pooler = Pooler("session", 1)
    for driver in [driver_of(pooler), driver_of(pooler)] * 2:
        write(driver)
    assert pooler.executed["write"] == 4


@pytest.mark.parametrize("size", [1, 3])
def test_checks_for_room_end_at_a_pooler_in_transaction_mode(driver_of, size):
    pooler = Pooler("transaction", size)
    driver = driver_of(pooler)
    write(driver)
    until("the checks end", lambda: not driver._pool._is_opening)
    write(driver)
    assert pooler.logins == 2


def test_index_build_does_not_take_the_only_server(driver_of):
    driver, numbers = driver_of(Pooler("session", 1)), count()
    until("it has queued", lambda: write(driver, next(numbers)) or driver._pool._has_queued)
    with pytest.raises(NoConnectionLeft):
        driver._pool.open_separate()


@pytest.mark.parametrize("refusal", ["", *REFUSALS, "Connection refused", "server login has been failing"])
def test_only_a_full_pooler_counts_as_full_and_calls_resume(driver_of, refusal):
    pooler = Pooler("session", 0)
    pooler.refusal, driver = refusal, driver_of(pooler, patience_s=0.05)
    with pytest.raises(Unavailable, match=refusal[:10] or "pool is full") as raised:
        write(driver)
    assert (raised.type is NoConnectionLeft) == (refusal in ["", *REFUSALS])
    assert not pooler.executed
    pooler.refusal, pooler.free = "", [0]
    write(driver)


def test_open_connection_serves_all_calls_while_logins_fail(driver_of):
    pooler = Pooler("refuse", 4)
    write(driver := driver_of(pooler))
    pooler.refusal = "zu viele Verbindungen"
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(write, [driver] * 40))
    assert pooler.executed["write"] == 41
