"""The attacks and measurements of the Byzantine benchmarks."""
