"""The Sentinel workload: compares what every node tells Sentinel clients with the truth."""
