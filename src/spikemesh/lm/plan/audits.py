"""Estimate what one audit costs an aggregator. It downloads and computes while a cohort closes, one audit at a time."""

from __future__ import annotations

import contextlib
import math
from dataclasses import dataclass

from spikemesh.lm.assigned.depths import count_depth_sizes, limit_tokens_by_model
from spikemesh.lm.assigned.plan import NUM_LANES
from spikemesh.lm.assigned.text import CONTEXT_TOKENS
from spikemesh.lm.data.estimate import DatasetEstimate, bound_text_bytes, estimate_dataset
from spikemesh.lm.data.listing import Listing
from spikemesh.lm.data.pieces import MAX_MEMORY_BYTES
from spikemesh.lm.dataset import DATASET_ERRORS, RunDataset, read_run_dataset
from spikemesh.lm.presets import Preset, read_preset
from spikemesh.public.limits import compute_max_update_tokens
from spikemesh.public.screening.audit import STAGES, count_window_tokens
from spikemesh.swarm.crdt import Genesis, Settings

MEAN_PAIRS = 12
"""The audit of an honest update ends after this many pairs of windows on average."""

PASS_SHARE = 1 / 2
"""The time of a window's passes, relative to training on it.

The forward pass takes a third. The backward pass leaves out the other weights' gradients, and on average goes through
half of the blocks.
"""

ORTHOGONALIZING_S_PER_PARAMETER = 36e-9
DECODING_S_PER_PIECE = 0.1
"""Both were measured for `sparse-1b`, by the part `delay` of the benchmark `public_run`."""


@dataclass(frozen=True, kw_only=True)
class AuditCosts:
    """The costs of one audit.

    Attributes:
        download_bytes: What it downloads of the dataset.
        host_s: The time for decoding that, and for orthogonalizing the update.
        num_parameters: The number of parameters that it tests.
        momentum_tokens: The earlier tokens whose traces the optimizer's momentum adds to an update.
        max_claim: The most tokens in an update.
    """

    download_bytes: float
    host_s: float
    num_parameters: int
    momentum_tokens: float
    max_claim: int

    def estimate_computing_s(self, round_s: float, tokens_per_s: float) -> float:
        """Estimate its time without the download, if the guest and the aggregator both train at `tokens_per_s`."""
        claim = min(round_s * tokens_per_s, self.max_claim)
        window_tokens = count_window_tokens(claim + self.momentum_tokens, self.num_parameters)
        return self.host_s + 2 * MEAN_PAIRS * PASS_SHARE * (CONTEXT_TOKENS + window_tokens) / tokens_per_s


def estimate_audit(preset: Preset, dataset: DatasetEstimate | None, num_fragments: int) -> AuditCosts | None:
    """Estimate the costs of an audit, or return None if the model cannot be audited.

    Args:
        dataset: None stands for one that stays in the aggregator's memory, such as Python's standard library.
    """
    train = preset.train
    depth_sizes = count_depth_sizes(preset.family)
    if not depth_sizes:
        return None
    # An audit tests what one fragment has of one block.
    num_parameters = min(max(depth_sizes.values()), preset.family.num_parameters // num_fragments)
    momentum = train.swarm_beta1 or train.beta1
    momentum_tokens = train.batch_size * train.seq_len * momentum / (1 - momentum)

    num_pieces = 0
    download_bytes = 0
    if dataset is not None and dataset.train_bytes > MAX_MEMORY_BYTES:
        # The windows must fit into what the claim has read of the pieces, and each lane reads another piece.
        window_tokens = count_window_tokens(train.round_tokens + momentum_tokens, num_parameters)
        needed_share = min(1.0, STAGES[-1].num_pairs * window_tokens / train.round_tokens)
        num_pieces = math.ceil(needed_share * NUM_LANES)
        download_bytes = num_pieces * dataset.piece_download_bytes
    return AuditCosts(
        download_bytes=download_bytes,
        host_s=num_pieces * DECODING_S_PER_PIECE + num_parameters * ORTHOGONALIZING_S_PER_PARAMETER,
        num_parameters=num_parameters,
        momentum_tokens=momentum_tokens,
        max_claim=compute_max_update_tokens(
            budget_tokens=train.budget_tokens,
            round_tokens=train.round_tokens,
            max_audited_tokens=limit_tokens_by_model(preset.family, train),
        ),
    )


def estimate_shared_dataset(dataset: RunDataset) -> DatasetEstimate | None:
    """Estimate the costs of a run's dataset, or return None if it has no files that a node downloads."""
    if not isinstance(dataset.source, Listing):
        return None
    return estimate_dataset(dataset.source, bound_text_bytes(dataset.source, dataset.num_text_bytes))


def estimate_audit_bytes(genesis: Genesis, settings: Settings) -> float:
    """Estimate what one audit of a run downloads."""
    if not genesis.is_audited:
        return 0.0
    dataset = None
    with contextlib.suppress(*DATASET_ERRORS):  # A node downloads nothing of a dataset that it refuses.
        dataset = estimate_shared_dataset(read_run_dataset(genesis, settings))
    audit = estimate_audit(read_preset(genesis), dataset, genesis.num_fragments)
    return 0.0 if audit is None else audit.download_bytes
