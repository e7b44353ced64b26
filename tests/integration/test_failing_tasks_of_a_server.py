"""The failures of the tasks that run outside the host reach its status."""

import asyncio

from tests.support.waiting import async_until

from comity.observe import background_tasks
from comity.server import tls
from comity.server.config import ServerConfig
from comity.server.node import Node
from comity.server.pki_dir import create_pki_directory

ANY_PORT = "127.0.0.1:0"


def test_unusable_certificate_and_crashed_task_are_in_the_status(tmp_path, monkeypatch):
    monkeypatch.setattr(tls, "POLL_INTERVAL_S", 0.01)
    monkeypatch.setattr(background_tasks, "LASTING_NS", 0)
    create_pki_directory(tmp_path / "pki", "comity", {1: ["127.0.0.1"]})
    secrets = tmp_path / "pki" / "node-1"
    authority = secrets / tls.CA_CERTIFICATE_FILE
    intact = authority.read_bytes()
    settings = ServerConfig(data=str(tmp_path / "data"), secrets=str(secrets), peer=ANY_PORT, admin="")

    async def crash():
        raise RuntimeError

    async def main():
        node = Node(settings, lambda *_, **__: None)
        driver = await node.open(peers_only=True)

        async def until_failing(*names):
            await async_until(lambda: tuple(driver.host.status()["failing_tasks"]) == names)

        try:
            authority.write_text("garbage")
            await until_failing("certificate-reload")
            authority.write_bytes(intact)
            await until_failing()
            driver.supervise("test", crash())
            await until_failing("housekeeping")
        finally:
            await node.close()

    asyncio.run(main())
