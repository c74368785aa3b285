"""Orchestration of `spikemesh demo`."""
