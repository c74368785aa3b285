"""A node's saved options, and parsers for option values."""
