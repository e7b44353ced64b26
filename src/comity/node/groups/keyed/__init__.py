"""Replicas of leaderless groups, which replicate each key independently."""
