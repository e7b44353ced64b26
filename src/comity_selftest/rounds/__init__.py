"""The generated workload in the simulator: short rounds of concurrent clients, checked against the model."""
