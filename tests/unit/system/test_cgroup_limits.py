"""CPU counts and cache sizes follow the limits of the process's cgroup."""

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from comity.server.config import ServerConfig, load
from comity.system import limits

MIB = 1 << 20
V2 = "30 20 0:26 / {top} rw - cgroup2 cgroup2 rw\n"
V1 = (
    "31 20 0:27 {root} {top}/cpu rw shared:4 - cgroup cgroup rw,cpu,cpuacct\n"
    "32 20 0:28 {root} {top}/memory rw - cgroup cgroup rw,memory\n"
)
Confine = Callable[..., tuple[int, int]]


@pytest.fixture
def confine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Confine:
    """Return a function that fakes cgroups on a host with 64 CPUs and 64 GiB, and returns (CPUs, MiB)."""
    monkeypatch.setattr(limits, "PROC_SELF", tmp_path)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(64)))
    monkeypatch.setattr(os, "sysconf", {"SC_PHYS_PAGES": 16 << 20, "SC_PAGE_SIZE": 4096}.__getitem__)

    def fake(cgroup: str, mounts: str, files: dict[str, object], root: str = "/") -> tuple[int, int]:
        top = tmp_path / "c groups"
        (tmp_path / "cgroup").write_text(cgroup)
        (tmp_path / "mountinfo").write_text(mounts.format(top=str(top).replace(" ", r"\040"), root=root))
        for name, value in files.items():
            (top / name).parent.mkdir(parents=True, exist_ok=True)
            (top / name).write_text(f"{value}\n")
        return limits.usable_cpus(), limits.usable_memory_bytes() // MIB

    return fake


def test_without_limits_the_host_counts(confine: Confine) -> None:
    assert confine("", "", {}) == (64, 65536)
    assert confine("0::/\n", V2, {"cpu.max": "max 100000", "memory.max": "max"}) == (64, 65536)
    files = {"cpu/cpu.cfs_quota_us": -1, "cpu/cpu.cfs_period_us": 1000, "memory/memory.limit_in_bytes": 2**63}
    assert confine("2:cpu,cpuacct:/\n1:memory:/\n", V1, files) == (64, 65536)
    assert (ServerConfig().cache_bytes, ServerConfig().block_cache_bytes) == (64 * MIB, 128 * MIB)


def test_v2_takes_the_lowest_limit_among_the_ancestors(confine: Confine) -> None:
    files = {
        "a/cpu.max": "150000 100000",
        "a/b/cpu.max": "800000 100000",
        "a/memory.max": 900 * MIB,
        "a/b/memory.high": 700 * MIB,
        "other/memory.max": MIB,
    }
    assert confine("0::/a/b\n", V2, files) == (2, 700)


@pytest.mark.parametrize(("root", "below"), [("/", "docker/x/"), ("/docker/x", ""), ("/elsewhere", "")])
def test_v1_is_read_on_the_host_and_in_a_container(confine: Confine, root: str, below: str) -> None:
    files = {
        f"cpu/{below}cpu.cfs_quota_us": 25_000,
        f"cpu/{below}cpu.cfs_period_us": 100_000,
        f"memory/{below}memory.limit_in_bytes": 512 * MIB,
    }
    assert confine("2:cpu,cpuacct:/docker/x\n1:memory:/docker/x\n0::/\n", V1 + V2, files, root) == (1, 512)


def test_default_caches_shrink_and_explicit_ones_stay(confine: Confine) -> None:
    confine("0::/\n", V2, {"memory.max": 256 * MIB})
    usual, explicit = load(None, {}, {}), load(None, {"cache_bytes": "64mb"}, {})
    assert (usual.cache_bytes, usual.block_cache_bytes) == (16 * MIB, 32 * MIB)
    assert (explicit.cache_bytes, explicit.block_cache_bytes) == (64 * MIB, 32 * MIB)


def test_blas_threads_follow_the_quota_unless_they_are_set(confine: Confine) -> None:
    def threads(environment: dict[str, str]) -> str:
        limits.limit_blas_threads(environment)
        return environment["OPENBLAS_NUM_THREADS"]

    confine("", "", {})
    assert (threads({}), threads({"OPENBLAS_NUM_THREADS": "9"})) == ("4", "9")
    confine("0::/\n", V2, {"cpu.max": "100000 100000"})
    assert threads({}) == "1"
