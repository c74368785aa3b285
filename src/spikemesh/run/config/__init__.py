"""Configuration: model and training presets, a node's saved options, and parsers for option values."""
