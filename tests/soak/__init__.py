"""The soak test: real processes behind emulated NATs, and one bucket, under faults in a seeded random order.

`schedule` chooses the faults, and `faults` injects them into the `world`, whose processes run `node`. `verdict` judges
what `play` has observed.
"""
