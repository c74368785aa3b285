"""Estimate the costs of each aggregator of a public run, and how many guests they carry together.

In each round, an aggregator computes one gradient on its device. For each fragment, it downloads one update from each
of its guests, adds them up, tests the loss and publishes an aggregate. It is assumed
to have the same device as a guest, and not to train.
"""

from __future__ import annotations

import math
from dataclasses import replace

import msgspec

from spikemesh.lm.plan.size import estimate_footprint
from spikemesh.lm.presets import Preset
from spikemesh.lm.train.memory import (
    PROCESS_BYTES,
    estimate_screening_bytes,
    make_smallest_plan,
)
from spikemesh.public.aggregator.disk import estimate_scratch_bytes
from spikemesh.public.aggregator.traffic import SERVED_COPIES, AggregatorTraffic
from spikemesh.public.fragments import split_model
from spikemesh.public.limits import CLOSING_SHARE
from spikemesh.public.screening.short_vector import BYTES_PER_VALUE
from spikemesh.public.signs import Selection
from spikemesh.run.config.link import Link
from spikemesh.run.costs.capacity import (
    LIVE_COPIES,
    WEIGHT_BYTES,
    Footprint,
    estimate_aggregator_sum_bytes,
    estimate_host_bytes,
)
from spikemesh.run.restore.points import DAY_S
from spikemesh.swarm.crdt.aggregates import PROTOCOL_OVERHEAD, choose_num_fragments, estimate_guest_traffic
from spikemesh.swarm.roles.scorer import compute_period_s
from spikemesh.utils.units import format_duration

CLOSE_S_PER_PARAMETER = 89e-9
CLOSE_S_PER_VALUE = 2.2e-9
"""Closing a cohort takes the outer step over the model, and time to check, score and add each sign in the cohort.

These are the times of one core. A GPU takes over most of that, but an aggregator must also keep up without it.
"""
AGGREGATE_S_PER_PARAMETER = 10e-9
"""The time for merging and sealing one aggregate. All three were measured for `sparse-10b`."""
MATRIX_COPIES = 5
"""The outer step has this many copies of a matrix in memory. That was measured too."""
HELD_VECTORS = 2
HELD_COHORTS = 2
"""Main memory holds the remainder and the average gradient in 16 bits, the cohort that closes, and the next one."""
TRIAL_VECTORS = 6
"""A trial of a fragment's aggregate has a step, a change and a remainder of half the size. The search for culprits
has two at once, and one more vector."""

COPY_BYTES_PER_S = 2e9
"""The speed at which weights and gradients move between main memory and a GPU, one tile at a time."""
NUM_TEST_PASSES = 3
"""The loss test of a cohort loads three versions of its fragment, and computes the loss of each."""
FORWARD_SHARE = 1 / 3
"""The time of a forward pass, relative to that of a training step."""

RELAYED_SHARE = 0.1
"""The share of the pairs of nodes that are assumed to need a relay."""


class NoSlots(ValueError):
    """A planned run could not take any guest."""


class AggregatorPlan(msgspec.Struct, frozen=True, kw_only=True):
    """The costs of one aggregator.

    Attributes:
        num_aggregators: The number of aggregators for which these figures hold.
        num_slots: The number of guests that they carry together. Further guests wait, and are not in these figures.
        num_slots_with_member: The same if one member, such as an aggregator, trains and publishes its own updates.
        round_s: The length of a round, in which each guest sends each fragment once.
        is_stretched: Whether rounds are longer than the run's setting, because the aggregator needs that long.
        num_fragments: The number of cohorts and aggregates in a round.
        cohort_updates: The number of guests' updates in an aggregate.
        aggregate_bytes: The size of its aggregates of one round.
        loads: The used share of each limit of its link. If one exceeds 1, the guests spend time waiting.
        time_share: The share of its time that it spends on screening and combining updates.
        relay_bytes_per_s: What a relay receives, and sends again, for the whole run.
        device_bytes: Its memory on a GPU, for one sequence at a time in half precision.
        host_bytes: Its main memory, without the GPU's libraries.
        scratch_bytes: The disk space for the updates that arrive early.
        written_bytes_per_day: What it writes to its disk in a long run, without those updates.
    """

    num_aggregators: int
    num_slots: int
    num_slots_with_member: int
    round_s: float
    is_stretched: bool
    num_fragments: int
    cohort_updates: int
    aggregate_bytes: int
    loads: dict[str, float]
    time_share: float
    download_bytes_per_s: float
    upload_bytes_per_s: float
    relay_bytes_per_s: float
    device_bytes: int
    host_bytes: int
    scratch_bytes: int
    written_bytes_per_day: int

    @property
    def slowdown(self) -> float:
        """The factor by which a link that is too slow even for the fewest slots delays the run."""
        return max(1.0, *self.loads.values())


def plan_aggregator(
    preset: Preset,
    num_aggregators: int,
    *,
    set_round_s: float,
    num_guests: int,
    tokens_per_s: float,
    link: Link,
) -> AggregatorPlan:
    """Estimate the costs of one of `num_aggregators`, whose device trains at `tokens_per_s`.

    Args:
        set_round_s: The length of the run's rounds, which a slow aggregator stretches.

    Raises:
        NoSlots: If the link's monthly limit is too low for a single guest.
    """
    footprint = estimate_footprint(preset)
    num_parameters = footprint.num_parameters
    traffic = AggregatorTraffic(
        num_coordinates=num_parameters,
        num_aggregators=num_aggregators,
        round_s=set_round_s,
    )
    member_bytes = footprint.update_bytes * set_round_s * tokens_per_s / preset.train.round_tokens
    num_slots_with_member = num_aggregators * replace(traffic, member_bytes=member_bytes).count_slots(link)
    num_slots = num_aggregators * traffic.count_slots(link)
    if not num_slots:
        raise NoSlots(
            f"in rounds of {format_duration(set_round_s)}, a monthly limit of {link.monthly_gb:g} GB leaves no slot "
            "for a guest. Choose longer rounds, or raise the limit"
        )
    num_taken_slots = min(num_guests, num_slots)
    cohort_updates = math.ceil(num_taken_slots / num_aggregators)

    screening_s = estimate_host_s(num_parameters, cohort_updates, num_aggregators) + estimate_device_s(
        preset, tokens_per_s
    )
    round_s = max(set_round_s, screening_s / CLOSING_SHARE)
    traffic = replace(traffic, round_s=round_s)
    loads = traffic.compute_loads(link, cohort_updates)
    interval_s = round_s * max(1.0, *loads.values())

    aggregate_bytes = footprint.as_aggregate(num_aggregators).update_bytes
    num_receivers = cohort_updates + num_aggregators - 1
    upload_bytes = (1 + PROTOCOL_OVERHEAD) * estimate_served_copies(num_receivers) * aggregate_bytes
    download_bytes = traffic.estimate_bytes(cohort_updates).download_bytes
    guest_bytes = estimate_guest_traffic(num_parameters, num_aggregators).download_bytes
    run_bytes = num_taken_slots * guest_bytes + num_aggregators * download_bytes

    return AggregatorPlan(
        num_aggregators=num_aggregators,
        num_slots=num_slots,
        num_slots_with_member=num_slots_with_member,
        round_s=round_s,
        is_stretched=round_s > set_round_s,
        num_fragments=count_fragments(preset),
        cohort_updates=cohort_updates,
        aggregate_bytes=aggregate_bytes,
        loads=loads,
        time_share=screening_s / interval_s,
        download_bytes_per_s=download_bytes / interval_s,
        upload_bytes_per_s=upload_bytes / interval_s,
        relay_bytes_per_s=RELAYED_SHARE * run_bytes / interval_s,
        device_bytes=estimate_aggregator_device_bytes(preset),
        host_bytes=estimate_aggregator_host_bytes(preset, cohort_updates),
        scratch_bytes=estimate_scratch_bytes(num_parameters, cohort_updates),
        written_bytes_per_day=estimate_written_bytes_per_day(footprint, num_aggregators, interval_s),
    )


def estimate_written_bytes_per_day(footprint: Footprint, num_aggregators: int, round_s: float) -> int:
    """Estimate what an aggregator writes for all aggregates, for its seals and for a daily restore point."""
    published = footprint.as_aggregate(num_aggregators)
    rounds_per_day = DAY_S / round_s
    aggregates_bytes = rounds_per_day * num_aggregators * published.update_bytes
    points_per_day = min(rounds_per_day, DAY_S / compute_period_s(footprint.num_parameters))
    seals_per_day = max(points_per_day, aggregates_bytes / published.estimate_tail_bytes())
    sum_bytes = published.estimate_snapshot_bytes()
    resident_bytes = published.estimate_resident_sums_bytes(math.inf)
    # What does not fit in memory goes through a temporary file, and so does each of its own aggregates.
    seal_bytes = sum_bytes + min(sum_bytes, LIVE_COPIES * sum_bytes - resident_bytes)
    round_bytes = published.update_bytes + max(0, sum_bytes - resident_bytes)
    return round(aggregates_bytes + rounds_per_day * round_bytes + seals_per_day * seal_bytes + sum_bytes)


def estimate_served_copies(num_receivers: int) -> float:
    """Estimate how many copies of an aggregate its aggregator uploads on average. The receivers relay the others.

    The n-th receiver can ask n nodes for it, of which the aggregator is one. Slots are counted with the upper limit.
    """
    num_copies = sum(1 / num_holders for num_holders in range(1, num_receivers + 1))
    return min(num_copies, SERVED_COPIES)


def count_fragments(preset: Preset) -> int:
    """Return the number of fragments of a public run."""
    return preset.outer.fragments or choose_num_fragments(preset.family.num_parameters, preset.outer.round_s)


def estimate_aggregator_device_bytes(preset: Preset) -> int:
    """Estimate the least memory on a GPU with which an aggregator screens updates."""
    return estimate_screening_bytes(preset.family, preset.train, make_smallest_plan(preset.family))


def estimate_aggregator_host_bytes(preset: Preset, cohort_updates: int) -> int:
    """Estimate all the main memory of an aggregator with a GPU. It scores the validation set there too."""
    return PROCESS_BYTES + estimate_aggregation_memory_bytes(preset, cohort_updates)


def estimate_aggregation_memory_bytes(preset: Preset, cohort_updates: int) -> int:
    """Estimate the additional main memory for combining cohorts of this many updates."""
    num_parameters = preset.family.num_parameters
    fragments = split_model(preset.family.tensors, count_fragments(preset))  # This cuts a very large matrix.
    largest_matrix = max(math.prod(spec.shape[-2:]) for fragment in fragments for spec in fragment.tensors)
    fragment_size = num_parameters // len(fragments)
    held_bytes = round(HELD_VECTORS * BYTES_PER_VALUE * num_parameters)
    # While a matrix is orthogonalized, only one trial and the next one's step exist.
    num_values = max(
        TRIAL_VECTORS * fragment_size, (TRIAL_VECTORS // 2 + 1) * fragment_size + MATRIX_COPIES * largest_matrix
    )
    cohort_bytes = cohort_updates * Selection().count_bytes(fragment_size)
    merging_bytes = estimate_host_bytes(num_parameters) + estimate_aggregator_sum_bytes(num_parameters)
    return merging_bytes + held_bytes + WEIGHT_BYTES * num_values + HELD_COHORTS * cohort_bytes


def estimate_host_s(num_parameters: int, cohort_updates: int, num_aggregators: int) -> float:
    """Estimate an aggregator's CPU time in a round, in which it closes its cohorts and merges everyone's aggregates."""
    closing_s = CLOSE_S_PER_PARAMETER + CLOSE_S_PER_VALUE * cohort_updates
    return num_parameters * (closing_s + num_aggregators * AGGREGATE_S_PER_PARAMETER)


def estimate_device_s(preset: Preset, tokens_per_s: float) -> float:
    """Estimate the time of an aggregator's device in one round."""
    testing_s = count_fragments(preset) * estimate_loss_test_s(preset, tokens_per_s)
    return estimate_gradient_s(preset, tokens_per_s) + testing_s


def estimate_gradient_s(preset: Preset, tokens_per_s: float) -> float:
    """Estimate the time for a round's gradient, and for copying it to main memory."""
    num_tokens = preset.train.count_screening_sequences(on_cpu=False) * preset.train.seq_len
    return num_tokens / tokens_per_s + WEIGHT_BYTES * preset.family.num_parameters / COPY_BYTES_PER_S


def estimate_loss_test_s(preset: Preset, tokens_per_s: float) -> float:
    """Estimate the time for the loss test of one cohort, including the copies of its fragment to the device."""
    num_fragments = count_fragments(preset)
    num_sequences = preset.train.count_loss_test_sequences(on_cpu=False, num_fragments=num_fragments)
    pass_s = FORWARD_SHARE * num_sequences * preset.train.seq_len / tokens_per_s
    copying_s = WEIGHT_BYTES * preset.family.num_parameters / num_fragments / COPY_BYTES_PER_S
    return NUM_TEST_PASSES * (pass_s + copying_s)
