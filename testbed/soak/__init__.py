"""Run real nodes under random faults, and judge the outcome."""
