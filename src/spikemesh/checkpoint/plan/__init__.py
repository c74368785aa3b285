"""Plan and check a merge before any tensor data is combined.

- `options` holds the user's options, and `weights` converts merge weights to exact integers.
- `inputs` opens the files and finds their `sources`, for which `resolve` translates the options.
- `tensors` decides how to produce each output tensor, and `auxiliary` chooses whose config is copied.
- `checks` and `config_checks` refuse merges that would produce a meaningless model.
"""
