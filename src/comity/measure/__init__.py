"""Simulated measurements of latency, availability, load balancing and failure detectors."""
