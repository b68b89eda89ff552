"""Makes the logs of this folder: python make.py ddp|local FOLDER. See README.md."""

import subprocess
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.profiler import profile, schedule


class Slow(torch.autograd.Function):
    """An operator that takes a known time."""

    @staticmethod
    def forward(ctx, x, seconds):
        time.sleep(seconds)
        return x


def train(model, optimizer, rank):
    optimizer.zero_grad()
    model(Slow.apply(torch.ones(1, 2), 0.05 * (rank + 1))).sum().backward()
    optimizer.step()


def profiled(kind, folder, rank):
    dist.init_process_group("gloo", "tcp://localhost:29631", rank=rank, world_size=2)
    model = torch.nn.Linear(2, 1)
    model = torch.nn.parallel.DistributedDataParallel(model) if kind == "ddp" else model
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with profile(
        schedule=schedule(wait=1, warmup=1, active=4, repeat=1),
        on_trace_ready=lambda done: done.export_chrome_trace(f"{folder}/rank{rank}.json"),
        record_shapes=True,
    ) as profiler:
        for step in range(6):
            train(model, optimizer, rank)
            if kind == "local" and step % 2:
                for parameter in model.parameters():
                    dist.all_reduce(parameter.data)
                    parameter.data /= 2
            profiler.step()


def start(*words, **options):
    return subprocess.Popen(
        [sys.executable, "-u", __file__, *sys.argv[1:], *map(str, words)], **options
    )


if __name__ == "__main__":
    kind, folder, *numbers = sys.argv[1:]
    Path(folder).mkdir(exist_ok=True)
    if numbers:
        profiled(kind, folder, int(numbers[0]))
    else:
        for process in [start(0), start(1)]:
            process.wait()
