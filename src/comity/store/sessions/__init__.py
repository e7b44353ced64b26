"""Client sessions, which make CLIENT ONCE requests execute exactly once."""
