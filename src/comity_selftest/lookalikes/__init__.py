"""The lookalike workload: requests that differ in only one respect reach a node together."""
