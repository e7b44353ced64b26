"""Commands that a node answers itself, without passing them to a keyspace's state machine.

Each module has a class with its dependencies and a `handlers` table. The table maps a command name to a
method that returns the reply, or None if the reply comes later. The tables are merged into one
`LocalCommands` executor (`node/dispatch/local.py`).

To add a command, add an entry with the flag `connection` to the command table in `store/`, and a handler
here. A command that accesses keys belongs in `store/` alone.
"""
