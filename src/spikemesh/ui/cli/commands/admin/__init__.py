"""`spikemesh admin`: invite members and moderate a run. Each of its subcommands has one module here."""

import typer

from spikemesh.ui.cli.arguments import Subcommand
from spikemesh.ui.cli.commands.admin import ban, invite, log, members, retract, rollback, sealer, sync

admin = typer.Typer(
    help="Invite members and moderate a run.\n\n"
    "Any member can run `members`, `log` and `sync`. The other commands need the run's admin key.",
    no_args_is_help=True,
)

for command in (
    invite.invite,
    sealer.sealer,
    members.members,
    log.log,
    ban.ban,
    retract.retract,
    rollback.rollback,
    sync.sync,
):
    admin.command(cls=Subcommand)(command)
