"""The demo's chart, without a cluster."""

import pytest
from rich.console import Console

from comity.checkers import Recorder
from comity.learn.demo import WIDTH, Demo


@pytest.mark.parametrize(("seconds", "bar_s"), [(24.4, 0.25), (24.5, 0.5), (59, 0.75)])
def test_chart_of_a_slow_run_fits_the_picture(seconds, bar_s):
    recorder, console = Recorder(), Console(record=True, soft_wrap=True)
    recorder.invoke(0, "SET", "key", "value", time_ns=0)
    recorder.ok(0, "OK", time_ns=int(seconds * 1e9))
    Demo(None, console, None, plant=False)._chart(recorder.history(), 0)
    text = console.export_text()
    assert max(map(len, text.splitlines())) <= WIDTH
    assert f"per {bar_s} s" in text
