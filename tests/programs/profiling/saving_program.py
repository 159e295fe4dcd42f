"""A DDP program that saves by drawn habits, each in a folder of its own. It knows nothing of disttrain.

    python saving_program.py HABITS          trains in two processes
    python saving_program.py HABIT STEP      is a child that saves

Those saves hold no weights, so a trial lets them go on. The weights are saved after 25 steps.
Libraries are imported where they are used, so that a child starts quickly.
"""

import io
import json
import multiprocessing
import os
import pickle
import random
import shutil
import socket
import subprocess
import sys
from pathlib import Path

import numpy as np

from tests.programs.profiling.second_job import use_the_shared_files

FORMATS = ("torch", "torch into a file", "torch through memory", "safetensors", "numpy", "memmap", "pickle")
WAYS = ("overwrite", "rename into place", "keep a backup", "rotate", "rotate first", "clear", "swap folders", "link the latest")
PROCESSES = ("worker", "fork", "new python")
MOMENTS = ("start", "before the first step", "in training")


def write(kind, path, step):
    values = np.full(1000, step, dtype=np.float32)
    if kind == "numpy":
        with open(path, "wb") as file:
            np.save(file, values)
    elif kind == "memmap":
        np.memmap(path, np.float32, "r+" if os.path.exists(path) else "w+", shape=1000)[:] = values
    elif kind == "pickle":
        Path(path).write_bytes(pickle.dumps(values))
    elif kind == "safetensors":
        from safetensors.numpy import save_file

        save_file({"values": values}, path)
    else:
        write_by_torch(kind, path, values)


def write_by_torch(kind, path, values):
    import torch

    state = {"values": torch.from_numpy(values)}
    if kind == "torch":
        torch.save(state, path)
    elif kind == "torch into a file":
        with open(path, "wb") as file:
            torch.save(state, file)
    else:
        memory = io.BytesIO()
        torch.save(state, memory)
        Path(path).write_bytes(memory.getvalue())


def remove(path):
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


def save(habit, step):
    """Saves, and appends the checkpoint's path to a list, from which the program resumes."""
    folder = Path(habit["folder"])
    way = habit["way"]
    if way == "clear":
        remove(folder)
    folder.mkdir(parents=True, exist_ok=True)
    older = sorted(folder.glob("step_*"))
    path = folder / "last"
    if way in ("rotate", "rotate first", "clear", "link the latest"):
        path = folder / f"step_{step:04}" / "model"
    elif way == "swap folders":
        path = folder / "staging" / "model"
    elif way == "rename into place":
        path = folder / "last.tmp"
    elif way == "keep a backup" and path.exists():
        remove(folder / "previous")
        path.replace(folder / "previous")
    for each in older if way == "rotate first" else []:
        remove(each)
    path.parent.mkdir(exist_ok=True)
    write(habit["format"], str(path), step)
    for each in older[:-1] if way == "rotate" else []:
        remove(each)
    with (folder / "checkpoints.txt").open("a") as index:
        print(published(way, folder, path), file=index)
    print(f"saved {folder} at {step}", flush=True)


def published(way, folder, path):
    """Gives a complete checkpoint its final path, and returns that."""
    if way == "rename into place":
        if path.is_dir():
            remove(folder / "last")
        return path.replace(folder / "last")
    if way == "swap folders":
        if (folder / "current").exists():
            (folder / "current").rename(folder / "old")
        path.parent.rename(folder / "current")
        remove(folder / "old")
        return folder / "current" / "model"
    if way == "link the latest":
        (folder / "latest").unlink(missing_ok=True)
        (folder / "latest").symlink_to(path.parent.name)
        return folder / "latest" / "model"
    return path


def save_all(habits, moment, step):
    for habit in (each for each in habits if each["moment"] == moment):
        if habit["process"] == "worker":
            save(habit, step)
        elif habit["process"] == "fork":
            child = multiprocessing.get_context("fork").Process(target=save, args=(habit, step))
            child.start()
            child.join()
        else:
            subprocess.run([sys.executable, __file__, json.dumps(habit), str(step)], check=True)


def work(habits, rank, port):
    import torch
    import torch.distributed as dist
    import torch.distributed.checkpoint as checkpoint

    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE="2", MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port))
    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(16, 16))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    own = habits[rank::2]
    draw = random.Random(json.dumps(own))
    save_all(own, "before the first step", 100)
    for step in range(101, 1000):
        model(torch.randn(4, 16)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        use_the_shared_files(draw)
        if step % 15 == 0:
            save_all(own, "in training", step)
        if step == 125:
            dist.barrier()
            checkpoint.save(model.state_dict(), checkpoint_id="out/of_all_workers")


def train(habits):
    save_all(habits, "start", 100)
    import torch._dynamo  # noqa: F401  # the workers then need not import it

    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    workers = [multiprocessing.get_context("fork").Process(target=work, args=(habits, rank, port)) for rank in range(2)]
    for each in workers:
        each.start()
    for each in workers:
        each.join()


if __name__ == "__main__":
    if len(sys.argv) == 3:
        save(json.loads(sys.argv[1]), int(sys.argv[2]))
    else:
        train(json.loads(sys.argv[1]))
