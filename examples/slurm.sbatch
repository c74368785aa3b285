#!/bin/bash
# Contribute a SLURM allocation to a run as one worker. Submit it with: sbatch slurm.sbatch FOLDER
#
# FOLDER is a node's folder from `spikemesh init`, or from an earlier `spikemesh join TICKET`. If the compute nodes
# cannot reach the internet, give the run a bucket on the shared file system, and let `spikemesh join --no-train` relay
# between that bucket and the other workers from a login node.
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --gpus-per-node=2
#SBATCH --time=04:00:00
# Send SIGTERM two minutes before the time limit, so that the node can save its state.
#SBATCH --signal=TERM@120

set -euo pipefail
first_host=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)

# For a script that calls spikemesh.attach, replace the last line with: train.py "$1"
srun torchrun --nnodes "$SLURM_JOB_NUM_NODES" --nproc-per-node "$SLURM_GPUS_ON_NODE" \
  --rdzv-backend c10d --rdzv-endpoint "$first_host:29500" --rdzv-id "$SLURM_JOB_ID" \
  -m spikemesh join "$@"
