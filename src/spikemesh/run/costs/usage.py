"""Tell its user how much disk, memory and traffic a new node will use, before it downloads the weights.

The sizes come from `capacity`. The traffic also depends on how fast the workers train and on how many there are, which
a new node does not know. So the statement names the speed that it assumes, and gives a private run's traffic for each
worker. In a public run, a guest's traffic is the same however many guests there are.

No figure of `Costs` depends on the budget, so the admin can extend a run without asking anybody (see `consent`). The
disk space includes the history as it is now, and what it can grow by in a year. The statement of a run that ends within
a month begins with what that run needs.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from spikemesh.notices import Code, Notice
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.costs.capacity import (
    FOLLOWER_PROCESS_BYTES,
    Footprint,
    estimate_answer_bytes,
    estimate_host_bytes,
    read_footprint,
    read_update_settings,
)
from spikemesh.run.folder import RunFolder
from spikemesh.run.keys import will_be_guest
from spikemesh.swarm.crdt import Roster
from spikemesh.swarm.crdt.aggregates import (
    DAYS_PER_MONTH,
    GOSSIP_BYTES_PER_DAY,
    PROTOCOL_OVERHEAD,
    compute_round_s,
    compute_yearly_history_bytes,
    estimate_guest_traffic,
)
from spikemesh.utils.units import format_bytes, format_duration, format_tokens

DAY_S = 86_400
GB = 10**9

CONSENT_RATIO = 1.5
"""Decisions may raise a cost to this many times its estimate. With less, almost any change would pause all nodes."""

LOG_BYTES = 20_000_000
"""The event log and the other files whose size does not depend on the model."""


@dataclass(frozen=True, kw_only=True)
class TrainingUsage:
    """What a worker with the built-in trainer is expected to use.

    Attributes:
        memory_bytes: All of its main memory, without the GPU's libraries.
        max_memory_bytes: The same with the largest micro-batch, which it chooses whenever enough memory is free.
        gpu_bytes: Its memory on a GPU, or 0 if it uses none.
        state_bytes: The size of one saved training state.
        cache_bytes: The disk space for the text of its dataset.
        tokens_per_s: Its assumed speed.
        data_bytes_per_day: What it downloads of its dataset at that speed.
    """

    memory_bytes: int
    max_memory_bytes: int
    gpu_bytes: int
    state_bytes: int
    cache_bytes: int
    tokens_per_s: float
    data_bytes_per_day: float


class Costs(NamedTuple):
    """What a node is expected to use.

    Attributes:
        gpu_bytes: Its memory on a GPU, or 0 if it uses none.
        first_bytes: The download with which it joins.
        model_bytes: The part of that which is not the history.
        growth_bytes: The part of `disk_bytes` by which the history may grow. It lasts a public run for a year.
        download_bytes: Its download per day after that.
        upload_bytes: Its upload per day.
        member_bytes: What each member who trains adds to both. Those of a private run include one.
        data_bytes: The part of the daily download that is for the dataset.
    """

    disk_bytes: int
    memory_bytes: int
    gpu_bytes: int
    first_bytes: int
    model_bytes: int
    growth_bytes: int
    download_bytes: int
    upload_bytes: int
    member_bytes: int
    data_bytes: int

    @property
    def monthly_bytes(self) -> int:
        """Its traffic per month in both directions together, without the dataset."""
        return DAYS_PER_MONTH * (self.download_bytes - self.data_bytes + self.upload_bytes)

    @property
    def monthly_data_bytes(self) -> int:
        """What it downloads of the dataset per month."""
        return DAYS_PER_MONTH * self.data_bytes

    @property
    def monthly_limit_bytes(self) -> int:
        """A volunteer's default traffic limit in whole GB, with a margin for new settings and one model download."""
        num_bytes = CONSENT_RATIO * (self.monthly_bytes + self.monthly_data_bytes) + self.model_bytes
        return GB * math.ceil(num_bytes / GB)

    @property
    def first_growth_bytes(self) -> int:
        """What that growth adds to the first download of a node that joins later."""
        return round((1 + PROTOCOL_OVERHEAD) * self.growth_bytes)

    def describe_excess(self, accepted: Costs) -> str:
        """Say which costs need the consent of a user who has accepted those others. Return "" if none does."""
        pairs = {
            "daily download": (accepted.download_bytes, self.download_bytes),
            "daily upload": (accepted.upload_bytes, self.upload_bytes),
            "daily traffic for each member": (accepted.member_bytes, self.member_bytes),
            "disk space": (accepted.disk_bytes, self.disk_bytes),
        }
        parts = []
        for name, (old_bytes, new_bytes) in pairs.items():
            if new_bytes > CONSENT_RATIO * old_bytes:
                parts.append(f"the {name} from {format_bytes(old_bytes)} to {format_bytes(new_bytes)}")
        return " and ".join(parts)


def estimate_costs(
    roster: Roster,
    config: NodeConfig,
    training: TrainingUsage | None,
    history_bytes: int = 0,
    *,
    is_guest: bool = False,
) -> Costs:
    """Estimate the costs of a node with these options. Members are assumed to train as fast as it does.

    A member sends as much as it receives, its own updates included.

    Args:
        training: None if the node does not train.
        history_bytes: The size of the history when the node joins.
        is_guest: Whether the node is a guest of a public run.
    """
    genesis = roster.genesis
    footprint = read_footprint(genesis, None if training is None else training.state_bytes, is_guest=is_guest)
    disk_bytes = LOG_BYTES + footprint.estimate_folder_bytes(keep_gb=config.keep_gb)
    disk_bytes += footprint.estimate_restore_bytes(math.inf, config.restore_gb)
    growth_bytes = compute_growth_bytes(roster)
    disk_bytes += history_bytes + growth_bytes
    model_bytes = genesis.init_bytes + footprint.estimate_snapshot_bytes() + footprint.estimate_tail_bytes()
    memory_bytes = FOLLOWER_PROCESS_BYTES + estimate_host_bytes(genesis.num_coordinates)

    member_bytes = 0
    data_bytes = 0
    round_tokens = roster.settings.round_tokens
    if training is not None and round_tokens is not None:
        disk_bytes += training.cache_bytes
        memory_bytes = training.memory_bytes
        member_bytes = round(DAY_S * training.tokens_per_s / round_tokens * _estimate_update_bytes(roster))
        data_bytes = round((1 + PROTOCOL_OVERHEAD) * training.data_bytes_per_day)

    download_bytes = GOSSIP_BYTES_PER_DAY + data_bytes
    upload_bytes = GOSSIP_BYTES_PER_DAY
    if genesis.is_public:
        num_aggregators = max(1, len(roster.sealers))
        traffic = estimate_guest_traffic(genesis.num_coordinates, num_aggregators, is_training=training is not None)
        rounds_per_day = DAY_S / compute_round_s(roster)
        download_bytes += round(rounds_per_day * traffic.download_bytes)
        upload_bytes += round(rounds_per_day * traffic.upload_bytes)
    else:
        download_bytes += member_bytes
        upload_bytes += member_bytes
    return Costs(
        disk_bytes=disk_bytes,
        memory_bytes=memory_bytes,
        gpu_bytes=0 if training is None else training.gpu_bytes,
        first_bytes=round((1 + PROTOCOL_OVERHEAD) * (model_bytes + history_bytes)),
        model_bytes=round((1 + PROTOCOL_OVERHEAD) * model_bytes),
        growth_bytes=growth_bytes,
        download_bytes=download_bytes,
        upload_bytes=upload_bytes,
        member_bytes=member_bytes,
        data_bytes=data_bytes,
    )


def compute_growth_bytes(roster: Roster) -> int:
    """Return by how much the history may grow before a node asks its user. A private run counts as one aggregator."""
    return compute_yearly_history_bytes(len(roster.sealers) if roster.genesis.is_public else 1)


def _estimate_update_bytes(roster: Roster) -> float:
    """Estimate the traffic for one update of a member."""
    footprint = Footprint(roster.genesis.num_coordinates, read_update_settings(roster.genesis).topk_fraction)
    return (1 + PROTOCOL_OVERHEAD) * footprint.update_bytes


def _compare_with_limit(costs: Costs, config: NodeConfig, *, is_volunteer: bool) -> Iterator[str]:
    """Yield the node's limit of traffic, or a line for each need that exceeds the option `monthly-gb`."""
    if config.monthly_gb is None and is_volunteer:
        yield f"never more than {format_bytes(costs.monthly_limit_bytes)} a month. It then rests until the next"
    elif config.monthly_gb is None:
        yield "none, unless you set one with --monthly-gb"
    if not config.monthly_gb:
        return
    limit_bytes = config.monthly_gb * GB
    limit = f"your {format_bytes(limit_bytes)} a month"
    if costs.first_bytes > limit_bytes:
        yield f"{limit} may not cover the first download, which then continues in the next month"
    monthly_bytes = costs.monthly_bytes + costs.monthly_data_bytes
    if monthly_bytes > limit_bytes:
        duration = format_duration(DAYS_PER_MONTH * DAY_S * limit_bytes / monthly_bytes)
        yield f"{limit} last about {duration}. It then rests until the next month"


def _describe_short_run(
    roster: Roster, config: NodeConfig, training: TrainingUsage | None, costs: Costs, *, is_guest: bool
) -> Iterator[str]:
    """If this PC alone would spend the whole budget within a month, yield what it needs until then."""
    budget_tokens = roster.settings.budget_tokens
    round_tokens = roster.settings.round_tokens
    if training is None or budget_tokens is None or round_tokens is None:
        return
    duration_s = budget_tokens / training.tokens_per_s
    if duration_s >= DAYS_PER_MONTH * DAY_S:
        return
    num_updates = budget_tokens / round_tokens
    if roster.genesis.is_public:
        num_updates = max(1, len(roster.sealers)) * duration_s / compute_round_s(roster)
    num_updates = math.ceil(num_updates)
    footprint = read_footprint(roster.genesis, training.state_bytes, is_guest=is_guest)
    disk_bytes = LOG_BYTES + training.cache_bytes + footprint.estimate_folder_bytes(num_updates, keep_gb=config.keep_gb)
    disk_bytes += footprint.estimate_restore_bytes(num_updates, config.restore_gb)
    traffic_bytes = costs.model_bytes + (costs.download_bytes + costs.upload_bytes) * duration_s / DAY_S
    yield (
        f"this run is short: your PC alone would train its {format_tokens(budget_tokens)} tokens in about "
        f"{format_duration(duration_s)},"
    )
    yield f"with about {format_bytes(disk_bytes)} of disk space and {format_bytes(traffic_bytes)} of traffic"


def describe_usage(
    folder: Path,
    roster: Roster,
    config: NodeConfig,
    training: TrainingUsage | None,
    history_bytes: int = 0,
    *,
    can_generate: bool = False,
) -> Notice:
    """Return the statement of `estimate_costs` for the node in `folder`, whose model may be able to write text."""
    is_guest = will_be_guest(RunFolder(folder), roster)
    costs = estimate_costs(roster, config, training, history_bytes, is_guest=is_guest)
    memory = f"about {format_bytes(costs.memory_bytes)}"
    if costs.gpu_bytes:
        memory += f" besides the GPU's libraries, and {format_bytes(costs.gpu_bytes)} on the GPU"
    elif training is not None and training.max_memory_bytes > costs.memory_bytes and not config.micro_batch:
        memory += f", or up to {format_bytes(training.max_memory_bytes)} if more is free at a later start"
    answer_bytes = estimate_answer_bytes(roster.genesis.num_coordinates) if can_generate else 0
    answering = [f"and up to {format_bytes(answer_bytes)} more while the model writes a text"] if can_generate else []

    download = format_bytes(costs.download_bytes)
    dataset = f" ({format_bytes(costs.data_bytes)} of it for the dataset)" if costs.data_bytes else ""
    traffic = [f"then about {download} down{dataset} and {format_bytes(costs.upload_bytes)} up per day,"]
    if roster.genesis.is_public:
        traffic.append("however many volunteers take part,")
    if training is None:
        traffic.append(f"and {format_bytes(_estimate_update_bytes(roster))} each way for each update of a member")
    else:
        added = f"{format_bytes(costs.member_bytes)} each way"
        if roster.genesis.is_public:
            traffic.append(f"plus {added} for any PC that the organizer lets train without checks")
        else:
            traffic.append(f"if one other member trains. Each adds {added}")
        traffic.append(f"this assumes {training.tokens_per_s:,.0f} tokens/s per PC, and faster ones need more")

    monthly = f"about {format_bytes(costs.monthly_bytes)} in both directions together, including what it passes on"
    if costs.data_bytes:
        monthly += f", and {format_bytes(costs.monthly_data_bytes)} for the dataset"

    owner = "organizer" if roster.genesis.is_public else "admin"
    short_run = [*_describe_short_run(roster, config, training, costs, is_guest=is_guest)]
    lines = [
        *short_run,
        f"if the {owner} extends it, spikemesh will use:" if short_run else "spikemesh will use:",
        f"  disk     up to {format_bytes(costs.disk_bytes)} in {folder},",
        f"           until the run's history has grown by {format_bytes(costs.growth_bytes)}. It then asks you",
        f"  memory   {memory}",
        *(f"           {line}" for line in answering),
        f"  traffic  up to {format_bytes(costs.first_bytes)} for the model and its history,",
        *(f"           {line}" for line in traffic),
        f"  a month  {monthly}",
        *(f"  limit    {line}" for line in _compare_with_limit(costs, config, is_volunteer=roster.genesis.is_public)),
        "  router   it asks your router to forward one UDP port to it (UPnP, NAT-PMP or PCP), and works without that",
        f"the {owner}'s changes can raise disk and traffic to {CONSENT_RATIO:g} times that. For more, you are asked",
        "to use less, see keep-gb, restore-gb, micro-batch, max-mbit and monthly-gb in `spikemesh config --help`",
    ]
    limit_bytes = costs.monthly_limit_bytes if roster.genesis.is_public else 0
    return Notice.info(
        Code.USAGE_ESTIMATED, lines, answer_bytes=answer_bytes, monthly_limit_bytes=limit_bytes, **costs._asdict()
    )
