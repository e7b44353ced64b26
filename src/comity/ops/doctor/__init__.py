"""`comity doctor`: diagnoses problems on this machine and in the cluster, and suggests remedies."""
