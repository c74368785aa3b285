"""Speed of checkpoint merging."""
