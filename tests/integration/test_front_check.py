"""A node reports an expected etcd front that is absent or unhealthy."""

import asyncio

from comity.chaos.ports import free_ports
from comity.observe.background_tasks import ETCD_FRONT
from comity.server import front_check
from comity.server.expectations import EXPECT_FRONT_FILE
from comity.server.pki_dir import create_pki_directory
from comity.server.tls import Tls


def test_each_failure_and_recovery_of_an_expected_front_is_logged_once(tmp_path, monkeypatch):
    monkeypatch.setattr(front_check, "INTERVAL_S", 0.02)
    create_pki_directory(tmp_path / "secrets", "comity", {1: ["127.0.0.1"]})
    tls = Tls(str(tmp_path / "secrets/node-1"), optional=False, log_event=print)
    expectation, (port,), status = tmp_path / "secrets/node-1" / EXPECT_FRONT_FILE, free_ports(1), 200

    async def answer(reader, writer):
        sees_alarm = b" /health " in await reader.readuntil(b"\r\n\r\n")  # The store is full.
        writer.write(b"HTTP/1.1 %d \r\n\r\n" % (503 if sees_alarm else status))
        writer.close()

    async def run():
        nonlocal status
        events = asyncio.Queue()
        task = asyncio.create_task(
            front_check.watch_front(tls, bool, lambda event, error="": events.put_nowait(f"{event} {error}"))
        )
        expectation.write_text(f"127.0.0.1:{port}")
        assert (await events.get()).startswith(f"{ETCD_FRONT.failure_event} 127.0.0.1:{port}: ")
        server = await asyncio.start_server(answer, "127.0.0.1", port, ssl=tls.client_port_context)
        assert (await events.get()).startswith(ETCD_FRONT.recovery_event)
        status = 503
        assert (await events.get()).endswith("runs, but is not healthy")
        expectation.unlink()
        assert (await events.get()).startswith(ETCD_FRONT.recovery_event)
        task.cancel()
        server.close()

    asyncio.run(asyncio.wait_for(run(), 60))
