"""Display results, such as the spikes of a model, in a terminal, a notebook or an image file."""
