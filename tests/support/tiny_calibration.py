"""Minimal settings for `anabranch calibrate`, which finish at once and give meaningless timings."""

from anabranch.simulation.calibration.compute import Grid, Shape
from anabranch.simulation.calibration.measurements import CalibrationSettings

TINY = CalibrationSettings(
    Grid(
        (Shape("contrastive", (12, 8)), Shape("backprop", (12, 8, 10)), Shape("autograd", (12, 8, 10))),
        (4, 8),
        1,
        0.001,
    ),
    (),
    1,
    0.001,
)
