"""The export process ends when its node closes the pipe."""

import subprocess
import sys

import pytest

PROGRAM = """
import signal, sys, time
from comity.ops.export import node_process

class Finalized:
    def __init__(self, send):
        self.send = send

    def __del__(self):
        self.send(node_process.Captured())
        time.sleep(60)

def miss_signal(send):
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    send(node_process.Captured())
    signal.sigwait([signal.SIGTERM])
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])

def run_export(send, inbox):
    try:
        globals()[sys.argv[1]](send)
        inbox.get()
    finally:
        signal.raise_signal(signal.SIGTERM)
        print("cleaned up", file=sys.stderr)

node_process.run_export = run_export
node_process.main()
"""


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.parametrize("mishap", ["Finalized", "miss_signal"])
def test_process_cleans_up_and_exits_although_the_first_signal_is_lost(mishap):
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen([sys.executable, "-c", PROGRAM, mishap], **pipes) as process:
        try:
            assert process.stdout.read(1)
            assert process.communicate(timeout=15)[1] == b"cleaned up\n"
        finally:
            process.kill()
