"""Stage 4: apply the writes of a transaction, through one log or by two-phase commit."""
