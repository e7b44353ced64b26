"""The log workload: the basic clients, with faults aimed at elections, catching up and stored logs."""
