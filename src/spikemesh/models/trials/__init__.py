"""Trials, the runs of `spikemesh train`: training them (`alone`), their saved `options`, and their `comparison`."""
