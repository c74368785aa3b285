"""The runs, the reference curves and the plot of the benchmark `speedup`."""
