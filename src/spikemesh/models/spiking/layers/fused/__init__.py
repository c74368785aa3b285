"""The model's layers as fused GPU operations. `models/spiking/model/fused.py` puts them together.

The plain layers launch several GPU kernels per token, and those launches limit their speed. A fused kernel covers a
whole sequence. Most modules here allocate tensors and launch the Triton kernels of the same name in
`kernels/`. Only the kernels import Triton, so that spikemesh also works without it.

The tests need no GPU, because they compile the kernels for sm_75, sm_86 and sm_89 and emulate that code, and
`trial.py` compares them with the plain layers on the user's GPU before their first use.
"""
