"""Calibrate the firing thresholds of a merged model, so that each layer of spiking neurons fires at a target rate.

A network with averaged weights fires less than its *parents*, the models that were averaged, because averaging reduces
the variance of activations. REPAIR (Jordan et al. 2022) fixes this in conventional networks by restoring each layer's
pre-activation statistics. This module adapts the idea to spiking networks. For each *population* (layer of spiking
neurons), it restores the *firing rate*, the mean number of spikes per neuron and token.

All thresholds of a population are scaled by one factor. Positive thresholds are multiplied by the factor, and negative
thresholds are divided by it. A factor above 1 thus raises every threshold and never changes a sign. For a positive
threshold, the scaling is equivalent to dividing the neuron's input by the factor. Populations are calibrated in forward
order, so each one receives input from populations that are already calibrated.

Calibration does not always lower the loss (see docs/findings.md).

Example:
    tokens = take_calibration_tokens(corpus.train_text)
    target = average_rates([measure_spike_rates(parent, tokens) for parent in parents])
    report = calibrate(merged, target, tokens)

Shape letters: B is the batch size, L the sequence length, and N the number of neurons.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor, nn

from spikemesh.models import SpikingLM, measure_spike_rates
from spikemesh.progress import SILENT, Progress
from spikemesh.snn import LIF, lif_step
from spikemesh.train.data.corpus import take_eval_sequences
from spikemesh.train.data.documents import Text

MAX_FACTOR = 16.0
"""The search covers factors from 1/16 to 16. If none of them reaches the target, the thresholds stay unchanged."""
MAX_BISECTIONS = 40
"""This many bisection steps narrow the search range to float32 resolution."""


@dataclass(frozen=True, kw_only=True)
class PopulationCalibration:
    """The calibration result for one population. Rates are mean spikes per neuron and token."""

    name: str
    target_rate: float
    rate_before: float
    """The rate before any population was calibrated."""
    rate_after: float
    factor: float
    """The factor applied to the thresholds, or 1 if they are unchanged."""
    converged: bool
    """Whether `rate_after` is within the tolerance of `target_rate`."""


@dataclass(frozen=True, kw_only=True)
class CalibrationReport:
    """The results for all populations, in forward order, and the relative tolerance that was used."""

    populations: tuple[PopulationCalibration, ...]
    tolerance: float

    @property
    def unconverged(self) -> tuple[str, ...]:
        """The names of the populations that missed their target rate.

        Either no allowed factor reaches the target, or the rate jumps over the target as the factor changes.
        """
        return tuple(result.name for result in self.populations if not result.converged)

    @property
    def max_error_before(self) -> float:
        """The largest relative deviation of a firing rate from its target before calibration."""
        return max(_relative_error(result.rate_before, result.target_rate) for result in self.populations)

    @property
    def max_error_after(self) -> float:
        """The largest relative deviation of a firing rate from its target after calibration."""
        return max(_relative_error(result.rate_after, result.target_rate) for result in self.populations)


def take_calibration_tokens(text: Text, *, num_sequences: int = 64, seq_len: int = 256) -> Tensor:
    """Take evenly spaced sequences [B, L] from `text`. A short text gives fewer or shorter sequences."""
    sequences = take_eval_sequences(text, num_bytes=num_sequences * seq_len, seq_len=seq_len)
    return torch.from_numpy(sequences[:, :-1])


def average_rates(rates: Sequence[Mapping[str, float]], weights: Sequence[float] | None = None) -> dict[str, float]:
    """Average the per-population firing rates of several models.

    `weights` has one averaging coefficient per model. By default, all models count equally.

    Raises:
        ValueError: If the models have different populations, or the coefficients are invalid.
    """
    model_weights = [1.0] * len(rates) if weights is None else list(weights)
    if (
        not rates
        or len(model_weights) != len(rates)
        or not all(weight >= 0 for weight in model_weights)
        or not sum(model_weights) > 0
    ):
        raise ValueError(f"expected {len(rates)} non-negative weights with a positive sum, got {model_weights}")
    if any(other.keys() != rates[0].keys() for other in rates):
        raise ValueError(f"expected models with the same populations, got {[sorted(other) for other in rates]}")
    total = math.fsum(model_weights)
    return {
        name: math.fsum(weight * other[name] for weight, other in zip(model_weights, rates, strict=True)) / total
        for name in rates[0]
    }


def calibrate(
    model: SpikingLM,
    target_rates: Mapping[str, float],
    tokens: Tensor,
    *,
    tolerance: float = 5e-3,
    progress: Progress = SILENT,
) -> CalibrationReport:
    """Scale the thresholds of `model` in place, so that each population fires at its target rate.

    The result is deterministic. Populations that are already on target are not changed, so a second call has no effect.
    If no factor from 1/16 to 16 reaches a population's target, the population keeps its thresholds.

    Spikes are discrete, so a rate changes in jumps as the factor changes. If the rate jumps over the target, the factor
    just before or just after the jump is used, whichever gives the closer rate.

    Args:
        model: The model to modify.
        target_rates: Spikes per neuron and token, by population name.
        tokens: Calibration data [B, L]. It is processed in one batch, which needs memory for about five float32
            values per token and hidden neuron.
        tolerance: The allowed deviation, relative to the target. A very small tolerance may be impossible to meet,
            because the rate changes in jumps.
        progress: Receives one step per population.

    Returns:
        The rates and the factor of each population, and whether it converged.

    Raises:
        ValueError: If `target_rates` does not match the model's populations, or an argument is out of range.
    """
    populations = {name: module for name, module in model.named_modules() if isinstance(module, LIF)}
    _check_arguments(populations, target_rates, tokens, tolerance)
    progress.begin("calibrating thresholds", len(populations), "layers")
    initial_rates = measure_spike_rates(model, tokens)
    results: list[PopulationCalibration] = []

    def calibrate_population(name: str, neurons: LIF, currents: Tensor, potential: Tensor) -> None:
        target = target_rates[name]
        best = _search_factor(_make_rate_fn(neurons, currents, potential), target, tolerance * target)
        neurons.threshold.copy_(_scale_threshold(neurons.threshold, best.factor))
        converged = abs(best.rate - target) <= tolerance * target
        results.append(
            PopulationCalibration(
                name=name,
                target_rate=target,
                rate_before=initial_rates[name],
                rate_after=best.rate,
                factor=best.factor,
                converged=converged,
            )
        )
        progress.advance(1)

    with torch.no_grad(), _forward_pre_hooks(populations, calibrate_population):
        model(tokens)
    return CalibrationReport(populations=tuple(results), tolerance=tolerance)


class _Trial(NamedTuple):
    factor: float
    rate: float


def _search_factor(rate_fn: Callable[[float], float], target: float, tolerance: float) -> _Trial:
    """Bisect for a factor near 1 at which `rate_fn` is within `tolerance` of `target`.

    Return the trial with factor 1 if no factor in the search range moves the rate to or past the target. If the rate
    jumps over the target, return the trial on the side of the jump where the rate is closer to the target.
    """
    near = _Trial(1.0, rate_fn(1.0))
    if abs(near.rate - target) <= tolerance:
        return near
    far = _find_bracket(rate_fn, near, target)
    if far is None:
        return near
    for _ in range(MAX_BISECTIONS):
        factor = math.sqrt(near.factor * far.factor)
        middle = _Trial(factor, rate_fn(factor))
        if abs(middle.rate - target) <= tolerance:
            return middle
        near, far = (middle, far) if (middle.rate < target) == (near.rate < target) else (near, middle)
    return min(near, far, key=lambda trial: abs(trial.rate - target))


def _find_bracket(rate_fn: Callable[[float], float], start: _Trial, target: float) -> _Trial | None:
    """Try factors ever further from 1 until the rate crosses `target`. Return None if `MAX_FACTOR` is not enough."""
    is_too_low, ratio = start.rate < target, 2.0
    while ratio <= MAX_FACTOR:
        factor = 1 / ratio if is_too_low else ratio
        trial = _Trial(factor, rate_fn(factor))
        if trial.rate == target or (trial.rate < target) != is_too_low:
            return trial
        ratio *= 2
    return None


def _scale_threshold(threshold: Tensor, factor: float) -> Tensor:
    return torch.where(threshold > 0, threshold * factor, threshold / factor)


def _make_rate_fn(neurons: LIF, currents: Tensor, potential: Tensor) -> Callable[[float], float]:
    """Return a function that maps a threshold factor to the firing rate of `neurons`.

    `currents` [L, B, N] is the input of the neurons, and `potential` [B, N] is their initial membrane potential.
    """
    leak = torch.sigmoid(neurons.leak_logit)

    def rate_fn(factor: float) -> float:
        threshold, v, num_spikes = _scale_threshold(neurons.threshold, factor), potential, 0
        for x in currents.unbind():
            spikes, v = lif_step(x, v, leak, threshold, bursts=neurons.bursts)
            num_spikes += int(spikes.sum())
        return num_spikes / currents.numel()

    return rate_fn


@contextmanager
def _forward_pre_hooks(
    populations: Mapping[str, LIF], callback: Callable[[str, LIF, Tensor, Tensor], None]
) -> Iterator[None]:
    """Temporarily run `callback(name, neurons, currents, potential)` before each population's forward pass."""

    def make_hook(name: str) -> Callable[[nn.Module, tuple[Tensor, Tensor]], None]:
        return lambda _module, inputs: callback(name, populations[name], *inputs)

    handles = [neurons.register_forward_pre_hook(make_hook(name)) for name, neurons in populations.items()]
    try:
        yield
    finally:
        for handle in handles:
            handle.remove()


def _check_arguments(
    populations: Mapping[str, LIF], target_rates: Mapping[str, float], tokens: Tensor, tolerance: float
) -> None:
    if target_rates.keys() != populations.keys():
        raise ValueError(f"expected a target rate for each of {sorted(populations)}, got {sorted(target_rates)}")
    max_rates = {name: neurons.max_spikes for name, neurons in populations.items()}
    if not all(0 <= rate <= max_rates[name] for name, rate in target_rates.items()):
        raise ValueError(f"expected rates from 0 to {max_rates} spikes per neuron and token, got {dict(target_rates)}")
    if tokens.ndim != 2 or tokens.numel() == 0:
        raise ValueError(f"expected a non-empty token tensor [B, L], got shape {tuple(tokens.shape)}")
    if not tolerance > 0:
        raise ValueError(f"expected a tolerance above 0, got {tolerance}")


def _relative_error(rate: float, target: float) -> float:
    if rate == target:
        return 0.0
    return abs(rate - target) / target if target > 0 else math.inf
