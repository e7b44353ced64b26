"""CLI commands running on an existing Dask scheduler."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import comity
from comity.cli.main import main
from comity.workers import BackendMissing, silent, spread_over
from comity.workers.on_dask import Dask, code_version

pytestmark = pytest.mark.slow


@pytest.fixture
def cluster() -> Iterator[Any]:
    """Yield an in-process Dask scheduler with one worker."""
    with pytest.importorskip("distributed").LocalCluster(
        n_workers=1,
        threads_per_worker=1,
        processes=False,
        protocol="tcp",
        host="127.0.0.1",
        dashboard_address="127.0.0.1:0",
    ) as started:
        yield started


@pytest.mark.parametrize(
    ("words", "field"),
    [
        ("check docs/tour/06-own-write-missing.jsonl", "verdicts"),
        ("check docs/tour/06-own-write-missing.jsonl --by-key", "verdicts"),
        pytest.param("simulate --seeds 6 --nodes 3 --seconds 0.5", "events", marks=pytest.mark.soak),
        pytest.param("measure --replication raft --seeds 1", "figures", marks=pytest.mark.soak),
    ],
)
def test_command_gives_same_result_on_dask_as_locally(
    cluster: Any, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, words: str, field: str
) -> None:
    monkeypatch.chdir(Path(__file__).parents[3])
    found = []
    for where in ([], ["--backend", "dask", "--address", cluster.scheduler_address]):
        with pytest.raises(SystemExit):
            main([*words.split(), "--json", "--jobs", "1", *where])
        found.append(json.loads(capsys.readouterr().out)[field])
    assert found[0]
    assert found[0] == found[1]
    assert cluster.workers[0].state.executed_count


def test_nothing_runs_when_no_worker_has_matching_code(cluster: Any, tmp_path: Path) -> None:
    with closing(Dask(1, cluster.scheduler_address, silent)) as workers:
        workers.local_code_version = "comity 99"
        with pytest.raises(
            BackendMissing, match=f"no worker has comity 99; one has comity {comity.__version__}"
        ):
            list(spread_over(workers, Path.touch, [tmp_path / "ran"]))
    assert not (tmp_path / "ran").exists()


def test_nothing_runs_when_a_further_package_differs(cluster: Any, tmp_path: Path, monkeypatch) -> None:
    (source := tmp_path / "further" / "__init__.py").parent.mkdir()
    source.write_text("")
    monkeypatch.syspath_prepend(tmp_path)
    with closing(Dask(1, cluster.scheduler_address, silent, ("further",))) as workers:
        source.write_text("CHANGED = True")
        code_version.cache_clear()  # The cluster's worker runs in this process.
        with pytest.raises(BackendMissing, match="no worker has comity"):
            list(spread_over(workers, Path.touch, [tmp_path / "ran"]))
    assert not (tmp_path / "ran").exists()


@pytest.mark.soak
def test_joining_worker_with_modified_code_is_skipped(cluster: Any, tmp_path: Path) -> None:
    shutil.copytree(Path(comity.__file__).parent, tmp_path / "comity")
    with (tmp_path / "comity/simulator/generate.py").open("a") as file:
        file.write("CHANGED = True\n")
    notices: list[str] = []
    command = [
        sys.executable,
        "-m",
        "dask",
        "worker",
        cluster.scheduler_address,
        "--no-nanny",
        "--nthreads=1",
    ]
    with (
        closing(Dask(1, cluster.scheduler_address, notices.append)) as workers,
        subprocess.Popen(command, env=os.environ | {"PYTHONPATH": str(tmp_path)}) as other,
    ):
        try:
            workers.client.wait_for_workers(2, timeout=120)
            found = list(spread_over(workers, lambda task: (task, os.getpid()), range(40), largest_batch=1))
        finally:
            other.kill()
    assert sorted(found) == [(task, os.getpid()) for task in range(40)]
    assert sum("skipping worker" in sentence for sentence in notices) == 1
