"""The load workload: sustained load on limited hardware, with checks of progress."""
