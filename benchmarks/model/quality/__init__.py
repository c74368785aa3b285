"""Trains and scores models for the `wikitext` and `scaling` benchmarks."""
