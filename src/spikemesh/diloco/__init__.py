"""Trains any PyTorch model as a worker of a run, in the manner of DiLoCo (Douillard et al. 2023)."""
