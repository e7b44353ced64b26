"""What the further workloads share: the operator, its view into the nodes, and two kinds of client."""
