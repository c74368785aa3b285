"""One module per subcommand. The docstring of each subcommand's function is its `--help` text."""
