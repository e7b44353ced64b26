"""Names, ports, connections and sockets in the simulated network."""
