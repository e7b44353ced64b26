"""The course of docs/course/: exercises, their adversaries, and a judge that trusts no solution.

`sheets/` has a module for each sheet: its tasks, what the adversary does and what must hold. They are made of
a `run.Run`, most of them of a `network.Network`. `grading` plays runs and shrinks one that fails; `picture`
draws it. Only `seats` and `guest` touch the world: they are the two ends of a node's own process.
`skeletons/` is what students begin with. Solutions, right and wrong, are in tests/unit/course/.
"""
