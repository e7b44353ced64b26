import asyncio
import random

import pytest


@pytest.fixture
def scenario(monkeypatch):
    """Run `steps(store, watches)` on a new map, without any timer that could decide the order of events."""
    from tests.unit.etcd.watch.fakes import Map

    from comity.etcd.watch import history, service, session, synced, unsynced

    monkeypatch.setattr(synced, "RETRY_S", 0)
    monkeypatch.setattr(session, "RETRY_S", 0)
    monkeypatch.setattr(unsynced, "RETRY_S", 0)
    monkeypatch.setattr(unsynced, "POLL_S", 0)
    monkeypatch.setattr(unsynced, "GATHER_S", 0)
    monkeypatch.setattr(synced, "PATIENCE_S", 0)
    monkeypatch.setattr(history, "OLD_WORDS_S", 10**6)
    monkeypatch.setattr(service, "TICK_S", 10**6)

    async def main(steps, store):
        watches = service.Watches(store, store)
        running = asyncio.create_task(watches.run())
        result = await steps(store, watches)
        assert not running.done(), running.exception()
        return result

    return lambda steps, seed=0, **options: asyncio.run(main(steps, Map(random.Random(seed), **options)))
