from comity.simulator.runtime.event_loop import EventLoop


def test_events_run_in_order_of_time_and_then_of_scheduling() -> None:
    loop = EventLoop()
    seen: list[object] = []
    loop.at(20, seen.append, "late")
    loop.at(10, seen.append, "first")
    loop.at(10, seen.append, "second")
    loop.run_until(15)
    assert seen == ["first", "second"]
    assert loop.now_ns == 15
    loop.run_until(20)
    assert seen == ["first", "second", "late"]


def test_event_scheduled_in_past_runs_now() -> None:
    loop = EventLoop()
    seen: list[object] = []
    loop.run_until(100)
    loop.at(5, lambda: seen.append(loop.now_ns))
    loop.after(7, lambda: seen.append(loop.now_ns))
    loop.run_until(200)
    assert seen == [100, 107]


def test_trace_hash_covers_times_order_and_content() -> None:
    def run(delay: int, content: bytes) -> str:
        loop = EventLoop()
        loop.after(delay, loop.trace, content)
        loop.run_until(100)
        return loop.trace_hash()

    assert run(1, b"a") == run(1, b"a")
    assert len({run(1, b"a"), run(2, b"a"), run(1, b"b")}) == 3
