"""The parts of the benchmark `rehearsal`."""
