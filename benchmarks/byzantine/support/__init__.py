"""Helpers of the `membership` benchmark."""
