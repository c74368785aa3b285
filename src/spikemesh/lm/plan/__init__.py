"""Estimate the memory, disk space, traffic and time of a model, a worker, an aggregator and a whole run."""
