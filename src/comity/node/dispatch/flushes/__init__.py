"""FLUSHALL and FLUSHDB, and the record of commands that destroy data.

destructive   records a flush, swap or drop before it runs, so that `restore --before` can undo it
flush         runs a flush of several groups, or of one without a log
retries       repeats a flush that has emptied only some of its groups
repeated      finds the earlier flushes that a flush has only repeated
"""
