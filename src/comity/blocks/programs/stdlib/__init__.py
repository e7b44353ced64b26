"""The clocks, random numbers and signals of a run, and the calls that it refuses."""
