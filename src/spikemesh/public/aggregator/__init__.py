"""Public runs."""
