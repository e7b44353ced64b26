"""The exercises of docs/course/, their adversaries, and a grader that runs solutions in sandboxes.

`exercises/` has one module per exercise, with its tasks, adversary and invariants, built on `run.Run` and
usually `network.Network`. `grading` executes runs and shrinks a failing one, and `picture` renders it. Only
`sandboxes` and `guest` do I/O: they are the two ends of the connection to a node's process. `skeletons/`
holds the starter files. Correct and incorrect solutions are in the unit tests.
"""
