"""Export a model as a folder that Hugging Face transformers loads without spikemesh.

Modules:
    export: Writes the folder. It imports neither torch nor transformers.
    card: The model card.
    modeling_spikemesh: The model code that is copied into the folder.
"""
