"""Helpers of the `byzantine_swarm` and `membership` benchmarks."""
