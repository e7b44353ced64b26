"""Processes of a release on PostgreSQL are replaced one at a time, and can return until the finalization."""

from contextlib import ExitStack
from itertools import count

import pytest
from tests.releases.old_sources import LAST, SEVENTH, environment_of
from tests.support.cli_output import output_of
from tests.support.real_nodes import DisposableProcess

from comity.chaos.targets.postgresql import PostgreSQL
from comity.formats.versions import SUPPORTED

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.mark.parametrize("release", [pytest.param(SEVENTH, marks=pytest.mark.soak), LAST])
def test_rolling_deploy_can_be_rolled_back_until_it_is_finalized(release, tmp_path):
    if missing := PostgreSQL.missing_dependency():
        pytest.skip(missing)
    released, numbers = environment_of(release), count(1)

    def start(environment, databases, awaited="ready node"):
        flags = "--set", f"databases={databases}"
        process = DisposableProcess(tmp_path, server.url, *flags, environment=environment)
        process.start()
        stack.callback(process.kill)
        stack.callback(process.client.close)
        process.wait_for(awaited)
        return process

    def work(*processes):
        for process in processes * 20:
            number = next(numbers)
            transaction = process.client.pipeline().incr("count").rpush("large", "x" * 2000)
            assert transaction.execute() == [number, number]

    with PostgreSQL(1) as server, ExitStack() as stack:
        old, new = start(released, 16), start({}, 17)
        work(old, new)
        old.kill()
        assert "rollback is still possible; other" in output_of("upgrade", "status", "--url", new.url)
        old = start(released, 17)
        work(old, new)
        old.kill()
        assert "finalized:" in output_of("upgrade", "finalize", "--url", new.url)
        assert "nothing to finalize" in output_of("upgrade", "status", "--url", new.url)
        work(new)
        start(released, 16, awaited=f"the rows have format {SUPPORTED.newest}")
