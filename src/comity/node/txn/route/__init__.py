"""Stage 1: find the groups of a transaction, check that they accept it, and choose how it runs."""
