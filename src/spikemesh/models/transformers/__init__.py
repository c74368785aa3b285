"""The causal language models of Hugging Face transformers, as a family.

    source        reads a model from the Hub or from a folder
    files         says which files a run passes to its nodes, and what they may contain
    family        the `Family`
    architecture  builds, measures and loads the module. Only this and `sampling` import torch.
    sampling      generates text as the library does
    tokenizer     the tokenizer and the chat template
    sandbox       the subprocess in which libraries interpret untrusted files
    progress      hides the libraries' progress bars

The model's publisher or the run's organizer may be hostile, so every node checks the files itself. Libraries interpret
them in a subprocess with limits on time and memory, because rules for each architecture would never be complete.
"""
