"""`spikemesh admin` and its subcommands."""

from spikemesh.ui.cli.commands.admin.command import admin

__all__ = ["admin"]
