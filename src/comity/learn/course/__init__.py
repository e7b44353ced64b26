"""The exercises of docs/course/, and a grader that tests a student's solution against an adversary.

`exercises/` has one module per exercise, with its tasks, adversary and invariants, built on `run.Run` and
usually `network.Network`. `grading` executes runs and shrinks a failing one, and `picture` renders it. Only
`sandboxes` and `guest` do I/O: they are the two ends of the connection to the sandbox process that runs one
node of the solution. `skeletons/` holds the starter files. Correct and incorrect solutions are in the unit
tests.
"""
