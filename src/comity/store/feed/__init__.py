"""The replicated change feed of a group: its formats and its retained events.

`machine.recorder` produces the events, and `commands.feed` configures the feed and reads it.
"""
