"""Real clusters of other systems, from the programs installed on this machine: a file each."""
