"""Merge full checkpoints.

`merge` is the entry point. `inputs` opens the files and resolves the options, `plan` decides how to produce each output
tensor, `checks` rejects meaningless merges, and `engine` streams the tensor data through the merge kernel.
"""
