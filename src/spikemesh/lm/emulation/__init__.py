"""A `swarm` that is emulated in one process, for the benchmarks and for the `rehearsal` of a run of the user.

`nodes` has its volunteers and aggregators. The rehearsal compares it with a `lone_worker`.
"""
