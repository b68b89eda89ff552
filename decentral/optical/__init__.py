"""The optical processing unit: its physics, and what is built on random projections with or without one."""

from decentral.optical.camera import IDEAL, Camera
from decentral.optical.encoders import BitPlanes, Thermometer
from decentral.optical.projection import CountSketch, Dense, Fastfood, Hadamard, Projection
from decentral.optical.unit import NotCalibrated, OpticalUnit

__all__ = [
    "IDEAL",
    "PROJECTIONS",
    "BitPlanes",
    "Camera",
    "CountSketch",
    "Dense",
    "Fastfood",
    "Hadamard",
    "NotCalibrated",
    "OpticalUnit",
    "Projection",
    "Thermometer",
]

PROJECTIONS: dict[str, type[Projection]] = {
    "gaussian": Dense,
    "hadamard": Hadamard,
    "count_sketch": CountSketch,
    "fastfood": Fastfood,
    "optical": OpticalUnit,
}
"""Every random projection by its name, made of a key, its inputs and its outputs."""
