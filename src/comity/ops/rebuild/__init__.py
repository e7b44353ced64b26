"""`comity rebuild`: a new member replaces a damaged node and copies its data from the other replicas."""
