"""The CPU time that each shortcut saves: `python -m benchmarks.shortcuts`."""
