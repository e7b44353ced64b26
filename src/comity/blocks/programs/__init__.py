"""Runs an ordinary program, with its tasks and threads, in a `SimulatedCluster`; see README.md."""
