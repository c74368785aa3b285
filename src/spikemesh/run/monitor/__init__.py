"""Monitoring of a running node: its statistics, the notices that follow from them, and the files that hold both."""
