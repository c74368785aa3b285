"""The parts of the `open_data` benchmark, and the stand-in for the Hub that they share."""
