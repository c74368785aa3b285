"""Plan and check a merge before any tensor data is combined.

- `prepare` has the whole procedure. Start there.
- `options` validates the user's options, and `take` translates the rules that select an input for some tensors.
- `sources` finds the original checkpoints behind the inputs, and `weights` converts their weights to exact integers.
- `tensors` decides how to produce each output tensor, and `auxiliary` chooses whose config is copied.
- `checks` and `config_checks` refuse merges that would produce a meaningless model.
"""
