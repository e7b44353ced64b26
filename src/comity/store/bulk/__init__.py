"""Loads many keys at one log position, without a command for each; see docs/decisions/042-record-blocks.md."""
