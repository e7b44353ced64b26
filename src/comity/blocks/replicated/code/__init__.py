"""Describes the user's code without running it, so that copies can tell where theirs differs."""

from comity.blocks.replicated.code.description import Code, Method, describe, source_of_chance

__all__ = ["Code", "Method", "describe", "source_of_chance"]
