"""Kernels that merge and inspect the raw bytes of checkpoint tensors, using exact arithmetic."""
