"""Distributed training and its network costs."""
