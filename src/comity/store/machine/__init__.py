"""The state machine, which applies a group's log, and the parts that surround the execution of commands."""
