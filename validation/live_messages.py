"""Measure the time of a message between two processes of a live run on this machine."""

import contextlib
import multiprocessing
import time

import numpy as np

from decentral.live.wire import Wire, new_key


def next_message(wire):
    while not (message := wire.receive(1.0)):
        pass
    return message


def echo(key, address):
    with contextlib.closing(Wire(key, "127.0.0.1")) as wire:
        wire.send(address, {"address": wire.address})
        while arrays := next_message(wire)[1]:
            wire.send(address, {}, arrays)


def time_messages():
    key = new_key()
    with contextlib.closing(Wire(key, "127.0.0.1")) as wire:
        multiprocessing.get_context("spawn").Process(target=echo, args=(key, wire.address)).start()
        address = next_message(wire)[0]["address"]
        for size, repeats in ((2_600, 2000), (4_000_000, 20)):
            message, seconds = [np.zeros(size, np.uint8)], []
            for _ in range(repeats):
                began = time.perf_counter()
                wire.send(address, {}, message)
                next_message(wire)
                seconds.append(time.perf_counter() - began)
            print(f"{size:,} bytes one way: {np.median(seconds) / 2 * 1e3:.3g} ms")
        wire.send(address, {})


if __name__ == "__main__":
    time_messages()
