"""The command ``meta-train``."""

from __future__ import annotations

import argparse
import sys

from decentral.cli.arguments import Commands, add_command, add_overrides, add_spec


def add_commands(commands: Commands) -> None:
    """Add the subcommand ``meta-train`` to the command-line parser."""
    parser = add_command(
        commands,
        "meta-train",
        meta_train,
        "meta-train a learned optimizer and write a folder with its meta-parameters (experimental)",
    )
    add_spec(parser, "meta_trainings")
    add_overrides(parser, "pes.outer_steps=100 seed=1")
    parser.add_argument(
        "--out",
        metavar="DIR",
        help="the output folder (default: runs/NAME-001, or the next free number)",
    )
    parser.add_argument(
        "--smoke",
        action="store_true",
        help="run the small version of the spec, which takes seconds",
    )
    parser.add_argument("--overwrite", action="store_true", help="replace the folder if it exists")
    parser.add_argument(
        "--devices",
        metavar="N",
        type=int,
        help=(
            "the number of JAX devices that share the perturbations (default: as many as possible)"
        ),
    )


def meta_train(options: argparse.Namespace) -> None:
    """Run ``decentral meta-train``, which trains a learned optimizer."""
    from decentral.meta_training.run import run_meta_training

    finished = run_meta_training(
        options.spec,
        overrides=options.set,
        smoke=options.smoke,
        out=options.out,
        overwrite=options.overwrite,
        devices=options.devices,
        progress=sys.stderr.isatty(),
        command_line=options.command_line,
    )
    print_meta_training(finished)


def print_meta_training(trained) -> None:
    """Print the losses of a finished meta-training and the paths of its files."""
    folder = trained.folder
    losses = trained.history["losses"]
    shown = min(20, len(losses))
    width = max(map(len, trained.tasks))
    print(
        f"{'task':<{width}}  meta-loss (mean of the first {shown} -> mean of the last {shown} of "
        f"{len(losses)} outer steps)"
    )
    for name, series in zip(trained.tasks, losses.T, strict=True):
        print(f"{name:<{width}}  {series[:shown].mean():.3f} -> {series[-shown:].mean():.3f}")
    print(f"\nrun folder       {folder}\nplot             {folder / 'meta_loss.png'}")
    print(f"meta-parameters  {folder / 'meta_parameters.npz'}")
    print(
        'in a spec        optimizer = { kind = "learned", meta_parameters = "PATH" }, '
        "with the path above"
    )
