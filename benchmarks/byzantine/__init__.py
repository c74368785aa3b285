"""Resistance to malicious peers."""
