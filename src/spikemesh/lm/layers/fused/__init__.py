"""The model's layers as fused GPU operations. `lm/model/fused.py` puts them together, and decision 061 explains them.

Each module here is an autograd function that allocates tensors and launches the Triton kernels of the same name in
`kernels/`. Only the kernels import Triton, so that spikemesh also works without it.

No kernel has run on a GPU yet. The tests run them in Triton's interpreter and compile them for sm_75 and sm_80, and
`check.py` compares them with the plain layers on the user's GPU before their first use.
"""
