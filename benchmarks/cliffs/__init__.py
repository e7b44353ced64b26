"""CPU time per operation in the configurations that applications use: `python -m benchmarks.cliffs`."""
