"""Tiny models, a reference implementation and a fuzzer for the C runtime."""
