"""Kernels for spiking networks: initialization, training on whole sequences and event-driven inference."""
