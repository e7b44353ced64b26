"""The generated workload of the modes whose checks derive from their `Guarantees`, not from one log."""
