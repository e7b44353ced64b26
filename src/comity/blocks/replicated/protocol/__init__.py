"""How the copies agree through their log. It performs no I/O; ../README.md lists its rules."""
