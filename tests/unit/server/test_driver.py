"""The asyncio I/O driver around a fake node: turns, disk errors and timers."""

import asyncio
import threading
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any, cast

import pytest
from tests.support.waiting import async_until

from comity.formats.versions import SUPPORTED
from comity.node.fast_path import StepOutput
from comity.node.host import Host
from comity.node.runtime.config import NodeLimits
from comity.node.runtime.dynamic_config import DynamicConfig
from comity.node.runtime.metrics import Metrics
from comity.node.runtime.request_memory import RequestMemory
from comity.node.runtime.turn import Job, Turn, WalWrite
from comity.server import driver as driver_module
from comity.server.clients import Client
from comity.server.disk.sync_policy import INLINE_SYNC_NS
from comity.server.disk.wal_files import LARGE_FRAME_BYTES, DiskFailedError, DiskFullError, WalFiles
from comity.server.driver import AsyncioDriver
from comity.system.elapsed import elapsed_ns

FAR_NS = 1 << 62


class FakeHost:
    """A fake `Host` that returns queued turns and records the calls it receives."""

    def __init__(self) -> None:
        self.config = SimpleNamespace(
            cluster="test",
            node=1,
            members=(),
            bounds=NodeLimits(),
            directory="",
            formats=SUPPORTED,
            invitation="",
        )
        self.start_count = 1
        self.metrics = Metrics()
        self.deadline_ns = FAR_NS
        self.context = SimpleNamespace(
            settings=DynamicConfig(),
            now_ns=0,
            on_fast_path=False,
            closes_clients=False,
            stemmers=None,
            memory=RequestMemory(1 << 30),
            allow_long_turns=lambda *_: None,
            note_corruption=lambda _: None,
        )
        self.factory = SimpleNamespace(vector_cache=SimpleNamespace(allow_threads=lambda _: None))
        self.fast_path = self
        self.fatal: str | None = None
        self.stopped = False
        self.busy = True
        self.turns: list[Turn] = []
        self.calls: list[tuple[Any, ...]] = []
        self.clients = SimpleNamespace(
            connections={}, output_room=SimpleNamespace(is_full=False, needs_measuring=False, waiting={})
        )
        self.jobs = SimpleNamespace(disk_full=False)
        self.wal = SimpleNamespace(kept=None)
        self.client_input = self
        self.disk = SimpleNamespace(
            on_write_measured=lambda _: None,
            on_space_low=lambda reason: self.calls.append(("low", reason)),
        )

    def on_disk_space_restored(self) -> None:
        self.calls.append(("room",))

    def set_time(self, now_ns: int, wall_ms: int, fast: bool = False) -> None:
        self.context.now_ns = now_ns

    def start(self) -> None:
        self.calls.append(("start",))

    def on_timer(self) -> bool:
        self.calls.append(("wake",))
        self.deadline_ns = FAR_NS
        return True

    def has_work(self) -> bool:
        return self.busy

    def turn(self) -> Turn:
        return self.turns.pop(0) if self.turns else Turn()

    def on_chunks(self, chunks: dict[int, bytes]) -> list[int]:
        for connection, data in chunks.items():
            self.on_data(connection, data)
        return []

    def connect(self, output: StepOutput) -> None:
        self.output = output

    def after_client_input(self) -> None:
        """Leave all work to a turn."""

    def on_data(self, connection: int, data: bytes) -> None:
        self.calls.append(("data", connection, data))

    def on_connect(
        self,
        connection: int,
        address: str,
        certified: bytes,
        clustered: bool = False,
        role: str = "",
        issued_ms: int | None = None,
    ) -> None:
        self.calls.append(("connected", connection))

    def on_disconnect(self, connection: int) -> None:
        self.calls.append(("disconnected", connection))

    def on_wal_written(self, sequence: int) -> None:
        self.calls.append(("written", sequence))

    def on_wal_failed(self, sequence: int, reason: str) -> None:
        self.calls.append(("failed", sequence, reason))

    def on_job_done(self, job: int, error: str | None) -> None:
        self.calls.append(("job", job, error))


class Disk:
    """Fake WAL files that raise scripted errors. `sync_ns` is the reported fsync latency."""

    needs_preallocation = False

    def __init__(self, *answers: Exception | None) -> None:
        self.answers = list(answers)
        self.sync_ns = 1
        self.low_space_reason = ""
        self.calls: list[tuple[str, Any]] = []

    def append(self, order: WalWrite) -> None:
        self.calls.append(("append", order.sequence))
        answer = self.answers.pop(0) if self.answers else None
        if answer is not None:
            raise answer

    def allow_in_place(self, size_bytes: int) -> None:
        """Ignore the allowance, because the fake node has no fast path."""

    def remove(self, segments: tuple[str, ...]) -> None:
        self.calls.append(("remove", segments))

    def release_ballast(self, wanted: int, reason: str) -> bool:
        self.low_space_reason = reason
        return True

    def refill_ballast(self) -> None:
        self.calls.append(("restore", None))

    def close(self) -> None:
        self.calls.append(("close", None))


def run(
    body: Callable[[AsyncioDriver, FakeHost, Disk], Awaitable[None]], disk: Disk | None = None
) -> tuple[FakeHost, Disk]:
    host, files = FakeHost(), disk or Disk()

    async def main() -> None:
        driver = AsyncioDriver(cast("Host", host), cast("WalFiles", files), lambda *given, **fields: None)
        try:
            await body(driver, host, files)
        finally:
            await driver.close()

    asyncio.run(main())
    return host, files


def write(sequence: int, *, creates: bool = False, removes: tuple[str, ...] = ()) -> Turn:
    return Turn(wal_write=WalWrite(sequence, "1.wal", b"x", creates, removes))


def test_inputs_in_one_loop_iteration_share_one_turn() -> None:
    async def body(driver: AsyncioDriver, host: FakeHost, disk: Disk) -> None:
        answers: list[bytes] = []
        client = driver.clients.loopback(answers.append)
        host.turns = [Turn(replies=[(client.number, b"+1\r\n")]), Turn(replies=[(client.number, b"+2\r\n")])]
        client.send(b"a")
        client.send(b"b")
        await async_until(lambda: answers)
        assert answers == [b"+1\r\n"]

    host, _ = run(body)
    assert [each for each in host.calls if each[0] == "data"] == [("data", 1, b"a"), ("data", 1, b"b")]


def test_input_that_arrives_during_a_write_shares_the_turn_after_it() -> None:
    async def body(driver: AsyncioDriver, host: FakeHost, disk: Disk) -> None:
        host.turns = [write(1), Turn(), Turn()]
        driver.flush()
        Client(driver.clients, 1, clustered=False).data_received(b"a")
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        assert (host.calls, len(host.turns)) == ([("written", 1), ("data", 1, b"a")], 1)

    run(body)


def test_input_without_work_skips_turn_but_arms_timer() -> None:
    async def body(driver: AsyncioDriver, host: FakeHost, disk: Disk) -> None:
        answers: list[bytes] = []
        client = driver.clients.loopback(answers.append)
        host.busy = False
        host.turns = [Turn(replies=[(client.number, b"+1\r\n")])]
        host.deadline_ns = elapsed_ns() + 2_000_000
        client.send(b"a")
        await async_until(lambda: ("wake",) in host.calls)
        assert answers == [b"+1\r\n"]

    run(body)


def test_paused_client_input_is_held_until_resume() -> None:
    async def body(driver: AsyncioDriver, host: FakeHost, disk: Disk) -> None:
        client = driver.clients.loopback(lambda data: None)
        client.pause_reading()
        client.send(b"held")
        assert ("data", 1, b"held") not in host.calls
        driver.clients.resume(client.number)
        assert ("data", 1, b"held") in host.calls

    run(body)


def test_full_disk_is_reported_and_write_is_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(driver_module, "FULL_DISK_RETRY_S", 0.001)

    async def body(driver: AsyncioDriver, host: FakeHost, disk: Disk) -> None:
        host.turns = [write(7)]
        driver.start()
        await async_until(lambda: ("written", 7) in host.calls)
        assert driver.fatal is None

    host, disk = run(body, Disk(DiskFullError("no room"), DiskFullError("no room")))
    assert host.calls[1:] == [("failed", 7, "no room"), ("failed", 7, "no room"), ("written", 7)]
    assert [call for call in disk.calls if call[0] == "append"] == [("append", 7)] * 3


@pytest.mark.slow
def test_host_is_notified_of_low_space_and_of_recovery(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(driver_module, "FULL_DISK_RETRY_S", 0.001)

    async def body(driver: AsyncioDriver, host: FakeHost, disk: Disk) -> None:
        driver.start()
        await async_until(lambda: disk.calls)
        disk.low_space_reason = "no room"
        host.turns = [write(7)]
        driver.flush()
        await async_until(lambda: host.calls.count(("low", "no room")) > 2)
        disk.low_space_reason = ""
        await async_until(lambda: ("room",) in host.calls)

    host, _ = run(body, Disk())
    assert ("written", 7) in host.calls
    assert host.calls.count(("room",)) == 1


def test_storage_engine_out_of_space_releases_ballast(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(driver: AsyncioDriver, host: FakeHost, disk: Disk) -> None:
        host.turns = [Turn(jobs=[Job(1, "flush", lambda: None)])]
        host.jobs.disk_full = True
        driver.start()
        await async_until(lambda: ("low", "the storage engine is out of disk space") in host.calls)

    run(body, Disk())


@pytest.mark.parametrize("broken", [DiskFailedError("fdatasync failed"), RuntimeError("a defect")])
def test_disk_failure_stops_all_further_writes_and_replies(broken: Exception) -> None:
    async def body(driver: AsyncioDriver, host: FakeHost, disk: Disk) -> None:
        answers: list[bytes] = []
        client = driver.clients.loopback(answers.append)
        host.turns = [write(1)]
        driver.flush()
        await driver.ended.wait()
        assert driver.fatal is not None
        assert str(broken) in driver.fatal
        host.turns = [Turn(replies=[(client.number, b"+OK\r\n")], wal_write=write(2).wal_write)]
        driver.flush()
        await asyncio.sleep(0.01)
        assert answers == []

    host, disk = run(body, Disk(broken))
    assert [call for call in disk.calls if call[0] == "append"] == [("append", 1)]
    assert not [each for each in host.calls if each[0] == "written"]


def test_segments_are_removed_only_after_write_is_durable() -> None:
    async def body(driver: AsyncioDriver, host: FakeHost, disk: Disk) -> None:
        host.turns = [write(3, creates=True, removes=("0.wal",))]
        driver.start()
        await async_until(lambda: ("remove", ("0.wal",)) in disk.calls)

    _, disk = run(body)
    assert [call for call in disk.calls if call[0] != "restore"][:2] == [
        ("append", 3),
        ("remove", ("0.wal",)),
    ]


def test_fast_disk_syncs_inline_and_slow_disk_in_thread() -> None:
    async def body(driver: AsyncioDriver, host: FakeHost, disk: Disk) -> None:
        host.turns = [write(1)]
        driver.flush()
        assert ("written", 1) in host.calls, "a fast disk is synced inline"
        disk.sync_ns = 10 * INLINE_SYNC_NS
        host.turns = [write(2)]
        driver.flush()
        host.turns = [write(3)]
        driver.flush()
        assert ("written", 3) not in host.calls, "a slow disk is synced in a thread"
        await async_until(lambda: ("written", 3) in host.calls)

    run(body)


def test_large_frame_is_synced_in_thread() -> None:
    async def body(driver: AsyncioDriver, host: FakeHost, disk: Disk) -> None:
        host.turns = [Turn(wal_write=WalWrite(1, "1.wal", bytes(LARGE_FRAME_BYTES + 1), False, ()))]
        driver.flush()
        assert ("written", 1) not in host.calls
        await async_until(lambda: ("written", 1) in host.calls)

    run(body)


def test_disk_space_is_checked_and_preallocated_as_the_wal_grows() -> None:
    async def body(driver: AsyncioDriver, host: FakeHost, disk: Disk) -> None:
        driver.headroom = SimpleNamespace(low_space_reason=lambda resuming=False: "nearly full")
        disk.needs_preallocation, disk.extend = True, lambda: disk.calls.append(("extend", None))
        half = bytes(driver_module.SPACE_CHECK_BYTES // 2)
        for sequence in (1, 2):
            assert ("low", "nearly full") not in host.calls
            host.turns = [Turn(wal_write=WalWrite(sequence, "1.wal", half, False))]
            driver.flush()
            await async_until(lambda sequence=sequence: ("written", sequence) in host.calls)
        assert ("low", "nearly full") in host.calls
        await async_until(lambda: ("extend", None) in disk.calls)

    run(body)


@pytest.mark.parametrize("is_enough", [True, False])
def test_kept_segments_are_deleted_before_writes_are_refused(is_enough: bool) -> None:
    async def body(driver: AsyncioDriver, host: FakeHost, disk: Disk) -> None:
        files = [1, 2]
        host.wal.kept = SimpleNamespace(files=files, give_way=files.pop)
        driver.headroom = SimpleNamespace(low_space_reason=lambda: "full" if files or not is_enough else "")
        host.turns = [write(1, creates=True)]
        driver.flush()
        await async_until(lambda: not files and not driver._is_giving_way)
        assert (("low", "full") in host.calls) != is_enough

    run(body)


def test_timer_fires_while_a_write_hangs_on_the_thread() -> None:
    async def body(driver: AsyncioDriver, host: FakeHost, disk: Disk) -> None:
        released = threading.Event()
        disk.append = lambda order: released.wait(20)
        host.turns = [write(1, creates=True)]
        host.deadline_ns = elapsed_ns() + 50_000_000
        driver.flush()
        await async_until(lambda: ("wake",) in host.calls)
        released.set()

    run(body)


@pytest.mark.slow
def test_jobs_run_in_order_and_errors_are_reported() -> None:
    def fails() -> None:
        raise ValueError("no such thing")

    async def body(driver: AsyncioDriver, host: FakeHost, disk: Disk) -> None:
        order: list[int] = []
        host.turns = [Turn(jobs=[Job(1, "flush", lambda: order.append(1)), Job(2, "sync", fails)])]
        driver.start()
        await async_until(lambda: len([each for each in host.calls if each[0] == "job"]) == 2)

    host, _ = run(body)
    assert host.calls[1:] == [("job", 1, None), ("job", 2, "ValueError: no such thing")]


def test_timer_fires_at_deadline_and_not_before() -> None:
    async def body(driver: AsyncioDriver, host: FakeHost, disk: Disk) -> None:
        began_ns = elapsed_ns()
        host.deadline_ns = began_ns + 30_000_000
        driver.start()
        await async_until(lambda: ("wake",) in host.calls)
        assert elapsed_ns() - began_ns >= 29_000_000

    host, _ = run(body)
    assert host.calls.count(("wake",)) == 1


def test_an_earlier_deadline_replaces_a_later_one() -> None:
    async def body(driver: AsyncioDriver, host: FakeHost, disk: Disk) -> None:
        host.deadline_ns = elapsed_ns() + 3_600_000_000_000
        driver.start()
        host.deadline_ns = elapsed_ns() + 5_000_000
        driver.flush()
        await async_until(lambda: ("wake",) in host.calls)

    run(body)


def test_assertion_error_in_turn_stops_node() -> None:
    class Broken(FakeHost):
        def turn(self) -> Turn:
            raise AssertionError("two leaders of one term")

    async def main() -> str | None:
        driver = AsyncioDriver(
            cast("Host", Broken()), cast("WalFiles", Disk()), lambda *given, **fields: None
        )
        driver.deliver(lambda: None)
        await driver.ended.wait()
        await driver.close()
        return driver.fatal

    assert asyncio.run(main()) == "AssertionError: two leaders of one term"


@pytest.mark.parametrize(
    "handler", ["on_connect", "on_chunks", "on_disconnect", "on_writable", "on_job_done"]
)
def test_assertion_error_in_any_input_handler_stops_node(handler: str) -> None:
    def breaks(*given: object) -> None:
        raise AssertionError("counted twice")

    async def main() -> str | None:
        host = FakeHost()
        driver = AsyncioDriver(cast("Host", host), cast("WalFiles", Disk()), lambda *given, **fields: None)
        port = driver.clients.listen("127.0.0.1:0")
        setattr(host, handler, breaks)
        host.turns = [Turn(jobs=[Job(1, "flush", lambda: None)])]
        driver.start()
        _, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"a")
        await async_until(lambda: driver.fatal or driver.clients.clients)
        for client in driver.clients.clients.values():
            if handler == "on_writable":
                cast("Client", client).pause_writing()
        writer.close()
        async with asyncio.timeout(10):
            await driver.ended.wait()
        call_count = len(host.calls)
        driver.deliver(host.start)
        assert len(host.calls) == call_count, "a failed host receives no more input"
        await driver.close()
        return driver.fatal

    assert asyncio.run(main()) == "AssertionError: counted twice"


def test_back_to_back_writes_do_not_starve_timer() -> None:
    writes = 200

    async def body(driver: AsyncioDriver, host: FakeHost, disk: Disk) -> None:
        # Each write is followed immediately by a turn with another write and a client reply.
        host.turns = [
            Turn(replies=[(9, b"+OK\r\n")], wal_write=write(each).wal_write) for each in range(writes)
        ]
        host.deadline_ns = 0
        driver.flush()
        await async_until(lambda: ("wake",) in host.calls)
        assert len(disk.calls) < 3

    run(body)


def test_pending_write_is_dropped_after_close(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(driver_module, "FULL_DISK_RETRY_S", 0.001)

    async def main() -> None:
        disk = Disk(DiskFullError("no room"))
        host = FakeHost()
        driver = AsyncioDriver(cast("Host", host), cast("WalFiles", disk), lambda *given, **fields: None)
        host.turns = [write(1), Turn(replies=[(9, b"+OK\r\n")], wal_write=write(2).wal_write)]
        driver.flush()
        driver.flush()
        await driver.close()
        await asyncio.sleep(0.01)
        # Another process may have opened the directory by now.
        assert disk.calls[-1] == ("close", None)

    asyncio.run(main())


def test_closed_driver_runs_no_scheduled_turn_or_timer() -> None:
    async def body(driver: AsyncioDriver, host: FakeHost, disk: Disk) -> None:
        await driver.close()
        host.turns, host.deadline_ns = [Turn()], 0
        driver.flush_soon()
        driver.set_timer(0)
        driver.deliver(host.on_job_done, 1, None)
        await asyncio.sleep(0)
        assert (host.calls, len(host.turns)) == ([], 1)

    run(body)
