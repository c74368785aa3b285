"""The parts of the benchmark `ladder`."""
