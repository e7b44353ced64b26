"""Space-time diagrams of simulated runs."""
