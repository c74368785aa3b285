"""Monitoring of a running node: lifecycle events, alerts, statistics and the status file."""
