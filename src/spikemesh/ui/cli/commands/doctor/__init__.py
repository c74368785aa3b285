"""`spikemesh doctor`: check whether this machine can take part in a run.

`command` runs the checks in `machine`, `folder` and `network`, and prints their results, which are `Finding`s.
`bench` measures the training speed instead.
"""

from spikemesh.ui.cli.commands.doctor.command import doctor

__all__ = ["doctor"]
