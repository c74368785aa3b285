"""Baselines, tasks and training loops for the model benchmarks."""
