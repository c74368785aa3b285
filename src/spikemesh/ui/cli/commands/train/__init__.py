"""`spikemesh train`."""

from spikemesh.ui.cli.commands.train.command import train

__all__ = ["train"]
