"""The threads that call an external backend."""

from queue import SimpleQueue
from types import SimpleNamespace

from comity.node.runtime.turn import EngineCall
from comity.server.engine_calls import EngineWorker


def test_driver_learns_the_present_format_before_each_call():
    formats, results, context = [], SimpleQueue(), SimpleNamespace(format=0)
    loop = SimpleNamespace(call_soon_threadsafe=lambda _deliver, _then, result: results.put(result))
    engine = SimpleNamespace(follow_format=formats.append, close=lambda: None)
    driver = SimpleNamespace(loop=loop, host=SimpleNamespace(context=context))
    worker = EngineWorker(driver, "fake://", lambda: engine, max_threads=1)
    try:
        for context.format in (13, 15):
            worker.submit(EngineCall("fake://", lambda _: formats[-1], print, print))
            assert results.get(timeout=30) == context.format
    finally:
        worker.close()
