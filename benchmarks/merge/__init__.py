"""Speed and correctness of checkpoint merging."""
