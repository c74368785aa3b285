"""Export a model as a folder that Hugging Face transformers loads without spikemesh.

Modules:
    export: Writes the folder. It uses torch and transformers only to test the code, if they are installed.
    card: The model card.
    modeling_spikemesh: The model code that is copied into the folder.
"""
