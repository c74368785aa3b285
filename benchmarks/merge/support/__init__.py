"""Test checkpoints, process measurement and tool wrappers for the merge benchmarks."""
