"""Reporting, caching and environment helpers that benchmarks of all subjects share."""
