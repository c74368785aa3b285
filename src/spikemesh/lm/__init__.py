"""The spiking language model: its layers, training, datasets, inference and exports."""
