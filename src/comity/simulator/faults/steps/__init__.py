"""The "failed-steps" fault: inner steps of a node fail, so that the code which retries them runs.

A crash or partition seldom hits a step that occurs once in a run and takes a millisecond. This fault sits
at the few seams through which all steps pass, as FoundationDB's BUGGIFY does at marked places.

    paths.py   names the retry path to which a step belongs
    choice.py  decides which steps fail, and counts them
    seams.py   wraps the seams, and gives a step an outcome that it can really have
    plan.py    adds the fault to some seeds
"""
