"""Stage 2: run a transaction on this node, on an overlay (a private write buffer)."""
