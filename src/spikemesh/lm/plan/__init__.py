"""Estimate the memory, disk space, traffic and time of a model, a worker, a sealer and a whole run."""
