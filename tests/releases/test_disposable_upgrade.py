"""Processes of the last release on PostgreSQL are replaced one at a time. Older ones must all stop first."""

from contextlib import ExitStack
from itertools import count

import pytest
from tests.releases.old_sources import LAST, SEVENTH, TENTH, environment_of
from tests.support.cli_output import output_of
from tests.support.real_nodes import DisposableProcess

from comity.chaos.targets.postgresql import PostgreSQL
from comity.formats.versions import SUPPORTED

pytestmark = [pytest.mark.slow, pytest.mark.processes]


class Processes:
    """The processes that share a cluster name."""

    def __init__(self, server, directory, stack):
        self.url, self.directory, self.stack, self.numbers = server.url, directory, stack, count(1)
        self.name = directory.name

    def start(self, environment, databases=16, awaited="ready node"):
        flags = "--cluster", self.name, "--set", f"databases={databases}"
        process = DisposableProcess(self.directory, self.url, *flags, environment=environment)
        process.start()
        self.stack.callback(process.kill)
        self.stack.callback(process.client.close)
        process.wait_for(awaited)
        return process

    def work(self, *processes):
        for process in processes * 20:
            number = next(self.numbers)
            transaction = process.client.pipeline().incr("count").rpush("large", "x" * 2000)
            assert transaction.execute() == [number, number]

    def raise_backend(self, *options, code=0):
        return output_of("upgrade", "backend", self.url, "--cluster", self.name, *options, code=code)


@pytest.fixture(scope="module")
def server():
    if missing := PostgreSQL.missing_dependency():
        pytest.skip(missing)
    with PostgreSQL(1) as started:
        yield started


@pytest.fixture
def processes(server, tmp_path):
    with ExitStack() as stack:
        yield Processes(server, tmp_path, stack)


def test_rolling_deploy_can_be_rolled_back_until_it_is_finalized(processes):
    released, start, work = environment_of(LAST), processes.start, processes.work
    old, new = start(released, 16), start({}, 17)
    work(old, new)
    old.kill()
    assert "nothing to do" in processes.raise_backend()
    assert "rollback is still possible; other" in output_of("upgrade", "status", "--url", new.url)
    old = start(released, 17)
    work(old, new)
    old.kill()
    assert "finalized:" in output_of("upgrade", "finalize", "--url", new.url)
    assert "nothing to finalize" in output_of("upgrade", "status", "--url", new.url)
    work(new)
    start(released, 16, awaited=f"the rows have format {SUPPORTED.newest}")


@pytest.mark.parametrize("release", [pytest.param(SEVENTH, marks=pytest.mark.soak), TENTH])
def test_older_backend_opens_only_after_its_processes_have_stopped_and_it_is_raised(processes, release):
    released, start = environment_of(release), processes.start
    old = start(released)
    start({}, 17, awaited="comity upgrade backend")
    assert "nothing was done" in processes.raise_backend(code=1)
    processes.work(old)
    assert old.stop() == 0
    assert "raised the backend" in processes.raise_backend(*["--yes"] if release == SEVENTH else [])
    start(released, awaited=f"the rows have format {SUPPORTED.newest}")
    processes.work(start({}))
