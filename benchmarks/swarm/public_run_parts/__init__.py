"""The parts of the benchmark `public_run`."""
