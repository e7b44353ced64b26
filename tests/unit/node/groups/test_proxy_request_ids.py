"""A proxy lets the group drop the replies of its finished requests."""

from types import SimpleNamespace

import pytest

from comity.node.groups import idempotency


@pytest.mark.parametrize("is_reused", [False, True])
@pytest.mark.parametrize("result", [b"+OK\r\n", b"-TRYAGAIN no leader\r\n"])
def test_channel_is_released_until_that_succeeds_for_its_last_ticket(monkeypatch, result, is_reused):
    calls = []
    monkeypatch.setattr(idempotency, "new_session", lambda _: None)
    monkeypatch.setattr(idempotency, "submit_and_gather", lambda _, *call: calls.append(call))
    ids = idempotency.ProxyRequestIds(SimpleNamespace(node=1, incarnation=1, random_bytes=bytes))
    ids.free_channel(ids.next_ticket())
    ids.release_tickets(None, 10)
    _, done, _ = calls.pop()
    if is_reused:
        ids.free_channel(ids.next_ticket())
    done([result])
    ids.release_tickets(None, 10)
    released = [sequence for ((_, _, sequence, _),), _, _ in calls]
    assert released == ([b"2"] if is_reused else [] if result == b"+OK\r\n" else [b"1"])
