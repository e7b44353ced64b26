"""A randomized fault run of a primary-backup group."""

from tests.unit.protocols.primary_backup.fault_run import FaultRun


def run(seed: int, mode: str, reads: str = "") -> FaultRun:
    fault_run = FaultRun(seed, mode, reads)
    fault_run.run()
    if mode == "sync":
        fault_run.cluster.verify()
    fault_run.recover()
    return fault_run
