"""Records the public interfaces of a release, and checks that the current code still offers them.

Each part has `record()`, which runs in the release's own interpreter, and `check(recorded)`, which yields one
line for each thing that no longer works.
"""
