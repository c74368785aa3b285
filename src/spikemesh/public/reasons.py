"""Say why a guest's update was not used, and why a guest is paused.

An aggregator sends only a code, so a guest never shows text from another node. `spikemesh status` imports this module,
which therefore imports nothing slow.
"""

from __future__ import annotations

from typing import NamedTuple

from spikemesh.errors import advise_upgrade
from spikemesh.notices import Code, Notice


class Reason(NamedTuple):
    """Why an update was not used or taken, as a clause that follows "because", and what the guest can do."""

    cause: str
    hint: str


REASONS = {
    "banned": Reason("the admin has banned this node", "Ask the run's admin why."),
    "rolled back": Reason(
        "the model that it was trained on has been discarded",
        "Training continues on the current model. If this continues, check that this node reaches its peers.",
    ),
    "finished": Reason("the run's budget is spent", "Stop the node, unless the admin is going to raise the budget."),
    "invalid": Reason("it breaks the run's rules", f"Do not change the run's settings. {advise_upgrade()}"),
    "copy": Reason(
        "it repeats an update that the run already has from this node",
        "If this continues, check that no copy of this node's folder is running.",
    ),
    "low reputation": Reason(
        "this node's recent updates do not lower the loss on the aggregator's data",
        "If the run's validation loss has stopped falling, nothing is wrong with this node. Otherwise, train on the "
        "run's own dataset, and run `spikemesh doctor`. A few good updates restore this node's reputation.",
    ),
    "scaled down": Reason(
        "the aggregator scaled it to less than a quarter. It is far larger than the tokens that it counts for explain, "
        "or scores lower than those of other guests",
        "If this computer is far faster than most, ask the run's admin to lift its limit. Otherwise, do not change the "
        "run's settings, and run `spikemesh doctor`.",
    ),
    "harmful": Reason(
        "the aggregate raised the loss with it, and not without it",
        "This node counts as new again. Train on the run's own dataset and settings, and run `spikemesh doctor`.",
    ),
    "withheld": Reason(
        "the aggregator published nothing in that round. Usually the admin has just banned another node or removed "
        "updates. More rarely, the combined step failed the aggregator's checks",
        "If this continues, tell the run's admin. The aggregator's log has the cause.",
    ),
    "lost": Reason(
        "an aggregator has taken it, but no aggregate credits it",
        "The aggregator may have stopped. If this continues, check your network, and tell the run's admin.",
    ),
    "removed": Reason(
        "the run has gone back to a model without it",
        "The admin has rolled the run back or retracted an aggregate, or two aggregators had lost contact.",
    ),
    "over the limit": Reason(
        "it exceeds what one update may hold, usually because the admin has lowered the budget",
        "Later updates keep to that limit.",
    ),
    "discarded": Reason(
        "this node has dropped it before it was sent",
        "The log has the cause, such as a failed self-check or a cut of the learning rate.",
    ),
    "not saved": Reason(
        "this node's training has ended before it could save it",
        "Stop the node with Ctrl-C or `spikemesh stop FOLDER`.",
    ),
}
"""The words for each `Rejection`."""

OBSTACLES = {
    "unreachable": Reason(
        "no aggregator answers",
        "Check your network, and ask the run's admin whether an aggregator is running, and what its status says. "
        "A bucket does not carry a guest's updates.",
    ),
    "other version": Reason("an aggregator uses another version of spikemesh", advise_upgrade(may_be_earlier=True)),
    "full": Reason(
        "no aggregator has a slot for another guest", "Keep the node running. It applies again in each round."
    ),
    "behind": Reason(
        "this node is still downloading the newest aggregates",
        "If this repeats, your connection or the aggregator's is too slow. The run's admin can make the rounds longer.",
    ),
    "undelivered": Reason(
        "no aggregator has finished downloading this guest's last update",
        "The aggregators may be busy, or your upload may be too slow. If you have limited it, raise the limit "
        "(--max-mbit).",
    ),
    "unused": Reason(
        "no aggregator uses this guest's updates", "It then trains a few rounds, to see whether they count."
    ),
}
"""The words for each `Obstacle`, except a missing approval, whose words depend on the node."""


def describe_pause(obstacle: str) -> Notice:
    """Return why a guest is paused."""
    reason = OBSTACLES[obstacle]
    hint = reason.hint if obstacle == "other version" else f"Training resumes by itself. {reason.hint}"
    text = f"training is paused because {reason.cause}"
    return Notice.warning(Code.PAUSED_FOR_AGGREGATOR, text, hint=hint, obstacle=str(obstacle))
