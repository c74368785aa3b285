"""Replicates one vector of parameters between nodes. It needs no torch, and knows nothing about the model."""
