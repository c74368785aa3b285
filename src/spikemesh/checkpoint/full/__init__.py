"""Merge full checkpoints, as opposed to LoRA adapters.

- `merge` is the entry point.
- `inputs` opens the files and resolves the options.
- `plan` decides how to produce each output tensor.
- `checks` rejects merges that would produce a meaningless model.
- `engine` reads the tensor data, combines it and passes the result on to be written.
"""
