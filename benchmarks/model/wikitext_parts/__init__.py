"""The models, training loop, measurements and plot of the `wikitext` benchmark."""
