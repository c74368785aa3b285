"""`spikemesh admin sync`: exchange updates once, seal if this node is a sealer, and exit."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from spikemesh.errors import PeerUnreachable
from spikemesh.lm.model_functions import SPIKING_MODEL
from spikemesh.run.folder import RunFolder
from spikemesh.ui.cli.options import FOLDER_ARGUMENT, JSON_OPTION
from spikemesh.ui.cli.render.moderation import describe_delivery
from spikemesh.ui.cli.render.text import print_json
from spikemesh.utils.units import format_count, quote_path

if TYPE_CHECKING:
    from spikemesh.run.admin.outcome import Outcome


def sync(
    folder: Annotated[Path, FOLDER_ARGUMENT],
    as_json: Annotated[bool, JSON_OPTION] = False,
) -> None:
    """Exchange updates with peers and buckets once, and exit.

    On a sealer, this also validates the updates that guests have left in a bucket, and seals all updates, which
    frees the workers' disk budgets. If your run uses only a bucket and your node is rarely running, run this
    command regularly, for example from cron.

    \b
    Example:
      spikemesh admin sync my-run
    """
    from spikemesh.run.admin import commands

    run = RunFolder.open_existing(folder)
    outcome = commands.sync(run, SPIKING_MODEL)
    if as_json:
        print_json(outcome)
    else:
        _print_summary(outcome, folder)
    if not outcome.num_reached and (run.read_peers() or run.read_config().bucket):
        raise PeerUnreachable(
            f"none of this node's peers and buckets responded. `spikemesh doctor {quote_path(folder)}` can show why."
        )


def _print_summary(outcome: Outcome, folder: Path) -> None:
    reached = (
        f"reached {outcome.num_reached} of this node's peers and buckets" if outcome.num_reached else "reached nobody"
    )
    print(f"{reached}; the model has {format_count(outcome.num_updates, 'update')}")
    if outcome.is_signed:
        print(describe_delivery(outcome, folder))
