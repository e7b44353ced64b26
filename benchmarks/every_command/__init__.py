"""The CPU time of everyday commands and scripts, beside that of Valkey or Redis."""
