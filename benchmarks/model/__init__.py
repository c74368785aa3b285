"""Quality of the spiking language models."""
