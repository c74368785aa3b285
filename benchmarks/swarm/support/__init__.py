"""Peers and workers that the swarm benchmarks run as separate processes."""
