"""Triton kernels of the fast weights, an associative memory with 64 rows of 32 values per head.

`fused/fast_weights.py` explains the inputs and the winners. A write has the *strength* 1 / (1 + (1 + gate)**2).

L tokens take L + 1 *steps*. The `flags` of a step mark the rows that won at the previous token. The step reads these
rows, which gives that token's output, and then writes the next token's value to them. So the first step has no output,
and the last one writes nothing. The backward pass is the same recurrence in reverse:

    forward                                        backward
    read = sum(rows[flags])                        grad_update = sum(grad_rows[flags])
    y = 2 * read / 8                               grad_value = strength * grad_update
    update = strength * (value - read / 8)         grad_read = (2 * grad_y - grad_value) / 8
    rows[flags] = decay * rows[flags] + update     grad_rows[flags] = decay * grad_rows[flags] + grad_read

The gradient of the flags is the sum of a *read term*, `rows @ grad_read`, and a *write term*, `grad_rows @ update`.
Both use their matrix as it was before the step.

A sum across threads is slow, so a recurrent kernel runs one warp per head and batch row, whose threads divide the axis
that it does not sum over. In `forward` and `backward`, a thread owns one value of every row. In `replay`, which
computes either term, it owns two whole rows. These three kernels load their inputs one step ahead, because they have
too few warps to hide the memory's latency. The other two do the work that is not recurrent, for all tokens in parallel.

A state is [batch, heads, rows and then flags]. The tensors that pass between the kernels have one *record* per head,
step and batch row, in that order.
"""

import triton
import triton.language as tl

from spikemesh.kernels.spiking import fast_weights as sizes
from spikemesh.models.spiking.layers.fused import fast_weights as launcher
from spikemesh.models.spiking.layers.fused.kernels import kernel

NUM_GROUPS = tl.constexpr(sizes.NUM_KEY_GROUPS)
GROUP_SIZE = tl.constexpr(sizes.KEYS_PER_GROUP)
NUM_KEYS = tl.constexpr(sizes.NUM_KEYS)
HEAD_DIM = tl.constexpr(sizes.HEAD_DIM)
STATE_SIZE = tl.constexpr(sizes.HEAD_STATE_SIZE)
ROW_DECAY = tl.constexpr(sizes.ROW_DECAY)
PADDED_INPUTS = tl.constexpr(launcher.PADDED_INPUTS)
TOKENS_PER_PROGRAM = tl.constexpr(launcher.TOKENS_PER_PROGRAM)
GATE = tl.constexpr(sizes.NUM_KEYS + sizes.HEAD_DIM)  # The inputs of a head are its scores, its value and its gate.


@triton.jit
def _locate_inputs(token, num_tokens, heads_per_group):
    """Return the offset of this program's head in [matrix groups, tokens, heads per group, padded inputs]."""
    head = tl.program_id(1)
    group = (head // heads_per_group).to(tl.int64)
    first = group * num_tokens * heads_per_group + head % heads_per_group
    return (first + token.to(tl.int64) * heads_per_group) * PADDED_INPUTS


@triton.jit
def _locate_output(token):
    """Return the offsets of this program's head in [tokens, heads, values]."""
    return (token.to(tl.int64) * tl.num_programs(1) + tl.program_id(1)) * HEAD_DIM + tl.arange(0, HEAD_DIM)


@triton.jit
def _locate_record(token, num_tokens, batch_size):
    """Return the record of this program's head for the step that writes `token`."""
    return tl.program_id(1).to(tl.int64) * (num_tokens + batch_size) + token


@triton.jit
def _locate_state():
    """Return the offset of this program's batch row and head in a state."""
    return (tl.program_id(0) * tl.num_programs(1) + tl.program_id(1)).to(tl.int64) * STATE_SIZE


@triton.jit
def _list_keys():
    return tl.arange(0, NUM_GROUPS)[:, None] * GROUP_SIZE + tl.arange(0, GROUP_SIZE)[None, :]


@triton.jit
def _list_rows():
    """Return the offsets of the rows in a head's state, as [groups, keys per group, values]."""
    return _list_keys()[:, :, None] * HEAD_DIM + tl.arange(0, HEAD_DIM)[None, None, :]


@triton.jit
def _compute_strength(gate):
    shifted = 1.0 + gate.to(tl.float32)
    return 1.0 / (1.0 + shifted * shifted)


@triton.jit
def _get_decay(step, num_steps):
    """Return the factor on the flagged rows. The last step only reads them."""
    return tl.where(step < num_steps, ROW_DECAY, 1.0)


@triton.jit
def _pick(rows, flagged):
    """Return the flagged row of each group, [groups, values]."""
    # A multiplication merges with the sum into one instruction per row, and a selection would need three.
    return tl.sum(rows * flagged.to(tl.float32)[:, :, None], 1)


@triton.jit
def _add(rows, flagged, changes):
    """Add `changes` [groups, values] to the flagged row of each group."""
    return rows + flagged.to(tl.float32)[:, :, None] * changes[:, None, :]


@kernel
def find_winners(x, flags, num_tokens, batch_size, heads_per_group):
    """Set the flags of all steps but the first. The first of equal scores wins."""
    tokens = tl.program_id(0) * TOKENS_PER_PROGRAM + tl.arange(0, TOKENS_PER_PROGRAM)[:, None, None]
    exists = tokens < num_tokens
    keys = _list_keys()[None, :, :]
    scores = tl.load(x + _locate_inputs(tokens, num_tokens, heads_per_group) + keys, exists, 0.0)
    winners = tl.argmax(scores.to(tl.float32), 2, keep_dims=True)
    flagged = tl.arange(0, GROUP_SIZE)[None, None, :] == winners
    records = _locate_record(tokens + batch_size, num_tokens, batch_size)
    tl.store(flags + records * NUM_KEYS + keys, flagged.to(tl.int8), exists)


@kernel
def forward(x, state, flags, y, updates, last_state, num_steps, heads_per_group):
    """Run the memory. Also save the updates, and the flags of the first step."""
    row = tl.program_id(0)
    batch_size = tl.num_programs(0)
    num_tokens = num_steps * batch_size
    keys = _list_keys()
    values = tl.arange(0, HEAD_DIM)

    rows = tl.load(state + _locate_state() + _list_rows())
    flagged = tl.load(state + _locate_state() + NUM_KEYS * HEAD_DIM + keys).to(tl.int8)
    tl.store(flags + _locate_record(row, num_tokens, batch_size) * NUM_KEYS + keys, flagged)
    inputs = x + _locate_inputs(row, num_tokens, heads_per_group)
    value = tl.load(inputs + NUM_KEYS + values, num_steps > 0, 0.0)
    gate = tl.load(inputs + GATE, num_steps > 0, 0.0)

    for step in range(num_steps + 1):
        token = step * batch_size + row
        record = _locate_record(token, num_tokens, batch_size)
        next_inputs = x + _locate_inputs(token + batch_size, num_tokens, heads_per_group)
        next_value = tl.load(next_inputs + NUM_KEYS + values, step + 1 < num_steps, 0.0)
        next_gate = tl.load(next_inputs + GATE, step + 1 < num_steps, 0.0)
        # The last step keeps its flags, because they belong to the new state.
        next_flagged = tl.load(flags + (record + batch_size) * NUM_KEYS + keys, step < num_steps, flagged)

        picked = _pick(rows, flagged)
        mean = tl.sum(picked, 0) / NUM_GROUPS
        tl.store(y + _locate_output(token - batch_size), 2.0 * mean, step > 0)
        update = tl.where(step < num_steps, _compute_strength(gate) * (value.to(tl.float32) - mean), 0.0)
        tl.store(updates + record * HEAD_DIM + values, update)
        rows = _add(rows, flagged, (_get_decay(step, num_steps) - 1.0) * picked + update[None, :])

        value = next_value
        gate = next_gate
        flagged = next_flagged

    tl.store(last_state + _locate_state() + _list_rows(), rows)
    tl.store(last_state + _locate_state() + NUM_KEYS * HEAD_DIM + keys, flagged)


@kernel
def backward(x, flags, grad_y, grad_last_state, grad_values, grad_reads, grad_state, num_steps, heads_per_group):
    """Carry the gradient of the rows from the last step to the first."""
    row = tl.program_id(0)
    batch_size = tl.num_programs(0)
    num_tokens = num_steps * batch_size
    keys = _list_keys()
    values = tl.arange(0, HEAD_DIM)

    grad_rows = tl.load(grad_last_state + _locate_state() + _list_rows())
    flagged = tl.load(flags + _locate_record(num_tokens + row, num_tokens, batch_size) * NUM_KEYS + keys)
    grad_output = tl.load(grad_y + _locate_output(num_tokens + row - batch_size), num_steps > 0, 0.0)
    gate = tl.zeros((), x.dtype.element_ty)

    for step in range(num_steps, -1, -1):
        token = step * batch_size + row
        record = _locate_record(token, num_tokens, batch_size)
        next_grad_output = tl.load(grad_y + _locate_output(token - 2 * batch_size), step > 1, 0.0)
        next_gate = tl.load(x + _locate_inputs(token - batch_size, num_tokens, heads_per_group) + GATE, step > 0, 0.0)
        next_flagged = tl.load(flags + (record - batch_size) * NUM_KEYS + keys, step > 0, 0)

        picked = _pick(grad_rows, flagged)
        grad_value = tl.where(step < num_steps, _compute_strength(gate) * tl.sum(picked, 0), 0.0)
        tl.store(grad_values + record * HEAD_DIM + values, grad_value)
        grad_read = (2.0 * grad_output.to(tl.float32) - grad_value) / NUM_GROUPS
        tl.store(grad_reads + record * HEAD_DIM + values, grad_read)
        grad_rows = _add(grad_rows, flagged, (_get_decay(step, num_steps) - 1.0) * picked + grad_read[None, :])

        grad_output = next_grad_output
        gate = next_gate
        flagged = next_flagged

    tl.store(grad_state + _locate_state() + _list_rows(), grad_rows)


@kernel
def replay(start, flags, addends, factors, products, num_steps, direction):
    """Compute the read terms or the write terms, by repeating `forward` (direction 1) or `backward` (-1).

    The rows begin as the state `start`. Each step stores `rows @ factor`, and then writes its addend to the rows.
    """
    row = tl.program_id(0)
    batch_size = tl.num_programs(0)
    keys = tl.arange(0, NUM_KEYS)
    values = tl.arange(0, HEAD_DIM)

    # The rows are transposed, [values, keys]. After a load with two axes, Triton would spread the values over the
    # threads, because they are contiguous in memory.
    index = tl.arange(0, HEAD_DIM * NUM_KEYS)
    rows = tl.load(start + _locate_state() + index % NUM_KEYS * HEAD_DIM + index // NUM_KEYS)
    rows = tl.reshape(rows, HEAD_DIM, NUM_KEYS)
    step = tl.where(direction > 0, 0, num_steps)
    record = _locate_record(step * batch_size + row, num_steps * batch_size, batch_size)
    addend = tl.load(addends + record * HEAD_DIM + values)
    factor = tl.load(factors + record * HEAD_DIM + values)
    flagged = tl.load(flags + record * NUM_KEYS + keys)

    for num_done in range(num_steps + 1):
        next_record = record + direction * batch_size
        next_addend = tl.load(addends + next_record * HEAD_DIM + values, num_done < num_steps, 0.0)
        next_factor = tl.load(factors + next_record * HEAD_DIM + values, num_done < num_steps, 0.0)
        next_flagged = tl.load(flags + next_record * NUM_KEYS + keys, num_done < num_steps, 0)

        tl.store(products + record * NUM_KEYS + keys, tl.sum(rows * factor[:, None], 0))
        rows = tl.where(flagged[None, :] != 0, _get_decay(step, num_steps) * rows + addend[:, None], rows)

        step += direction
        record = next_record
        addend = next_addend
        factor = next_factor
        flagged = next_flagged


@kernel
def backward_inputs(x, updates, grad_values, read_terms, write_terms, grad_x, num_tokens, batch_size, heads_per_group):
    """Compute the gradients of the scores, the values and the gates, and set those of the padding to zero."""
    tokens = tl.program_id(0) * TOKENS_PER_PROGRAM + tl.arange(0, TOKENS_PER_PROGRAM)[:, None]
    exists = tokens < num_tokens
    offsets = _locate_inputs(tokens, num_tokens, heads_per_group)
    records = _locate_record(tokens, num_tokens, batch_size)

    # A token's winners are the flags of the next step. Their gradient reaches the scores as if they were a softmax.
    keys = _list_keys()[None, :, :]
    next_step = (records + batch_size)[:, :, None] * NUM_KEYS + keys
    grad_winners = tl.load(read_terms + next_step, exists[:, :, None], 0.0)
    grad_winners += tl.load(write_terms + next_step, exists[:, :, None], 0.0)
    scores = tl.load(x + offsets[:, :, None] + keys, exists[:, :, None], 0.0).to(tl.float32)
    soft = tl.exp(scores - tl.max(scores, 2, keep_dims=True))
    soft /= tl.sum(soft, 2, keep_dims=True)
    grad_scores = soft * (grad_winners - tl.sum(soft * grad_winners, 2, keep_dims=True))
    tl.store(grad_x + offsets[:, :, None] + keys, grad_scores, exists[:, :, None])

    values = tl.arange(0, HEAD_DIM)[None, :]
    grad_value = tl.load(grad_values + records * HEAD_DIM + values, exists, 0.0)
    tl.store(grad_x + offsets + NUM_KEYS + values, grad_value, exists)

    # The strength's derivative is -2 * (1 + gate) * strength**2. Both `update` and `grad_value` include the strength.
    update = tl.load(updates + records * HEAD_DIM + values, exists, 0.0)
    gate = tl.load(x + offsets + GATE, exists, 0.0).to(tl.float32)
    grad_gate = -2.0 * (1.0 + gate) * tl.sum(grad_value * update, 1, keep_dims=True)
    gate_and_padding = tl.where(values == 0, grad_gate, 0.0)
    tl.store(grad_x + offsets + GATE + values, gate_and_padding, exists & (GATE + values < PADDED_INPUTS))
