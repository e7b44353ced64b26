"""The simulated environment: event loop, clocks, disks, network and processes."""
