"""Kernels for deltas (sparse 4-bit weight updates): top-k selection, quantization, encoding and accumulation."""
