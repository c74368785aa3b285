"""Programs that the kernel benchmarks time in separate processes, and the driver that runs them."""
