"""A command's output is complete even if a signal cuts one of its writes short."""

import fcntl
import os
import select
import signal
import subprocess
import sys

import pytest

COMMAND = [sys.executable, "-m", "comity", "manual", "reference/cli"]


@pytest.mark.slow
def test_unbuffered_output_to_a_full_pipe_survives_a_pause():
    reading, writing = os.pipe()
    fcntl.fcntl(writing, fcntl.F_SETPIPE_SZ, 4096)
    with subprocess.Popen(COMMAND, stdout=writing, env=os.environ | {"PYTHONUNBUFFERED": "1"}) as process:
        os.close(writing)
        select.select([reading], [], [])  # The write has begun, and cannot end.
        process.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, process.pid, os.WSTOPPED)
        process.send_signal(signal.SIGCONT)
        with open(reading, "rb") as pipe:
            output = pipe.read()
    assert (process.returncode, output) == (0, subprocess.check_output(COMMAND))
