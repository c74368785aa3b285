"""The local demo behind `spikemesh demo`. Its entry point is `runner.run_demo`."""
