# A volunteer's node as a container image. Build the wheel first, with the Python version used below:
#
#   make wheel
#   podman build --tag spikemesh .
#
# See docs/how-to/volunteer.md for how to run it.
FROM docker.io/library/python:3.11-slim

# On an NVIDIA GPU, Triton compiles its kernel launchers at run time.
RUN apt-get update && apt-get install --yes --no-install-recommends gcc libc6-dev && rm -rf /var/lib/apt/lists/*

# PyPI's torch bundles several gigabytes of CUDA libraries. To avoid them, name an index that has a CPU build:
# podman build --build-arg PIP_EXTRA_INDEX_URL=URL
ARG PIP_EXTRA_INDEX_URL=

COPY constraints.txt dist/spikemesh-*.whl /tmp/wheel/
RUN cd /tmp/wheel && pip install --no-cache-dir --constraint constraints.txt "$(ls "$PWD"/spikemesh-*.whl)[node,train,text]"

# The folder holds the node's private key, so only an unprivileged user of its own may access it.
RUN useradd --create-home --uid 1000 volunteer && install --directory --owner volunteer --mode 700 /node
USER volunteer
VOLUME /node

# The home folder is deleted with the container. It must get neither a node without --folder nor a run's admin key.
ENV SPIKEMESH_NODES=/node/nodes
ENV SPIKEMESH_ADMIN_KEYS=/node/admin-keys

# The exec form delivers SIGTERM directly to the node, which then shuts down gracefully.
ENTRYPOINT ["spikemesh"]
CMD ["join", "/node"]
