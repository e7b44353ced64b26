"""`comity rebuild`: a successor takes the place of a damaged node, and gets its data from the others.

`standing` judges a cluster by what its nodes say, and finds the next step; `command` asks and acts.
"""
