"""The spiking language model, which is the default family.

family: Connects the model to `lm`. `memory` and `agreement` have its memory count and its test of a GPU.
layers: Neurons and block-sparse layers. Their public name is `spikemesh.snn`.
model: The config, the torch modules, initialization and model files.
inference: Generation and scoring with the C runtime, which needs no torch.
export: Writes a folder for Hugging Face transformers.
merging: Lets `checkpoint` merge compact model files.
pretrained: The shipped model.
"""
