"""The costs from which a GPU's step is modelled, for hosts of H100s with NVLink and ordinary Ethernet.

Those of the fused kernels come from the table of measurements, where it has them. Each other one has its source, or is called an
assumption. The benchmark ``gpu_step`` loads this file by its path, so it must import nothing of the package.
"""

import csv
from pathlib import Path

MEASUREMENTS = Path(__file__).with_name("gpu_measurements.csv")
"""The benchmark ``on_a_gpu`` appends to it."""


def measured_seconds(table: Path) -> dict[str, float]:
    """Returns the latest time of each case. An H200 counts, because it is an H100 with faster memory."""
    rows = csv.DictReader(table.read_text(encoding="utf-8").splitlines())
    return {row["case"]: float(row["ms"]) / 1e3 for row in rows if "H100" in row["card"] or "H200" in row["card"]}


_MEASURED = measured_seconds(MEASUREMENTS)

# --- the host's thread -------------------------------------------------------------------------------------------------------

OPERATION_SECONDS = 8.5e-6
"""One operation of torch, a view too, with the Python around it. On tiny CPU tensors and an EPYC core, ``econtrol`` of version
0.3.0 took 17 µs for each launch, which came with two operations."""
LISTED_TENSOR_SECONDS = 1e-6
"""Each tensor in a list that an operation takes or returns. An assumption."""
LAUNCH_SECONDS = 4.5e-6
"""CUDA's own time for a launch: 4 to 5 µs in forums.developer.nvidia.com/t/68937."""
COLLECTIVE_SECONDS = 30e-6
"""Starting a collective, or a batch of sends and receives. An assumption."""
QUEUED_LAUNCHES = 1024
"""The launches that may be pending on a stream. The next one blocks the host: "about 1000" in the same thread of the forum."""
HOST_BYTES_PER_SECOND = 2.4e9
"""Writing a large tensor in the host's memory. An EPYC core wrote 1.2 GB/s into new pages, and we allow a server twice that."""

# --- the GPU -----------------------------------------------------------------------------------------------------------------

MEMORY_BYTES_PER_SECOND = 2.8e12
"""Bytes that a kernel reads and writes: coalesced loads reach this, of 3.35 TB/s (mikamirai.com/blog/gpu-memory-bandwidth)."""
BACKWARD_SHARE = 0.6
"""The share of backward in a step's computing. The rest is forward and a fused AdamW. An assumption."""
KERNEL_SECONDS = 2e-6
"""The GPU's time for a kernel that has nothing to do. An assumption."""
FLOPS = {"16 bits": 600e12, "tf32": 300e12, "float32": 50e12}
"""Products of matrices. An assumption: 60 to 75 % of the data sheet's."""
PCIE_BYTES_PER_SECOND = {"pinned": 50e9, "pageable": 10e9}
"""Copies between a GPU and the host's memory. An assumption, for PCIe 5 with a nominal 64 GB/s."""

# --- the fused kernels -------------------------------------------------------------------------------------------------------

_BY_INSTRUCTIONS = {
    "encode gradients": 3.7e-3,
    "decode gradients": 3.8e-3,
    "copy gradients": 0.0,
    "measure weights": 4.8e-3,
    "encode weights": 33e-3,
    "decode weights": 24e-3,
}
"""The least seconds for a billion entries, by the number of machine instructions that Triton 3.9 makes for an H100."""
FUSED_SECONDS = {
    (kernel, itemsize): _MEASURED.get(f"{kernel} {dtype}", least) / 1e9
    for kernel, least in _BY_INSTRUCTIONS.items()
    for itemsize, dtype in {2: "bfloat16", 4: "float32"}.items()
}
"""A kernel's time for an entry of so many bytes. The gradients' decoder reads the payloads of two senders in it."""
FUSED_LAUNCH_SECONDS = _MEASURED.get("launch", 30e-6)
"""The host's time for a launch through Triton. Without a measurement, it is an assumption."""

# --- the links ---------------------------------------------------------------------------------------------------------------

NVLINK_BYTES_PER_SECOND = 370e9
"""What each GPU sends by nccl inside a host (NVIDIA/nccl-tests#212)."""
PCIE_BUS_BYTES_PER_SECOND = (1.5e9, 28e9)
"""The same for eight GPUs without NVLink, in a slow and a fast host. On A40s at two sockets, bf16 has shortened a step of 1.2 B
parameters by 2.8 s (GaTech-RL2/EgoVerse#667), and it spares each GPU 4.2 GB. RTX 5090s reach the second (NVIDIA/nccl#1639)."""
NCCL_SECONDS, NVLINK_HOP_SECONDS = 8.4e-6, 3.4e-6
"""The latency of a collective, and of each hop over NVLink, as nccl itself reckons for a ring (``src/graph/tuning.cc``)."""
ETHERNET_BYTES_PER_SECOND = {1: 0.12e9, 10: 1.2e9, 25: 2.9e9, 100: 5e9}
"""By Gbit/s, what a host sends by nccl over TCP, and receives at the same time. The first three are the link's rate without the
packets' headers. The last is from NVIDIA/nccl#450."""
ETHERNET_HOP_SECONDS = 45e-6
"""The latency of each hop between hosts: nccl broadcasts 8 bytes over TCP in 38 to 46 µs (NVIDIA/nccl-tests#82)."""
GLOO_BYTES_PER_SECOND = 1.25e9
"""One connection of gloo, which gets 1 to 1.5 GB/s however fast the link is (pytorch/gloo#248)."""
GLOO_HOP_SECONDS = 200e-6
"""The latency of each hop by gloo, which makes 5,000 small collectives in a second (meta-pytorch/torchft#199)."""
