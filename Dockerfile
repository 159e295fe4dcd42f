# The image of launchers/trainjob.yaml and launchers/kubernetes.yaml. Build it in a clone of this repository:
#
#   docker build --tag registry.example.com/disttrain:latest .
#   docker run --gpus all --shm-size 1g registry.example.com/disttrain:latest disttrain doctor --gpu
#
# torch brings CUDA's libraries, so the host needs only NVIDIA's container toolkit, and a driver from version 580 on: torch's
# default build is for CUDA 13. That has no code for a V100 or older GPUs; see docs/install.md.
FROM python:3.14-slim

# Google's Kubernetes mounts the driver's libraries here, and leaves it to the image to find them.
ENV LD_LIBRARY_PATH=/usr/local/nvidia/lib64

# The compilers are for torch.compile, and for disttrain's loops that compress gradients on a CPU.
RUN apt-get update && apt-get install --yes --no-install-recommends gcc g++ libc6-dev

WORKDIR /opt/disttrain
COPY pyproject.toml constraints.txt README.md LICENSE ./
COPY configs configs
COPY launchers launchers
COPY disttrain disttrain
# For more extras, build with --build-arg EXTRAS=hf,qlora,wandb.
ARG EXTRAS=hf
RUN pip install --no-cache-dir --constraint constraints.txt ".[${EXTRAS}]"

WORKDIR /training
CMD ["disttrain", "--help"]
