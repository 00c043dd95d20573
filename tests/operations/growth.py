"""Tells a leak from the use of a resource that levels off."""

from collections.abc import Sequence
from itertools import combinations
from statistics import median

# The growth that is allowed in a third of the day: this share of the typical use, plus a slack in MiB or open files.
SHARE = 0.05
SLACK = {"memory": 32, "files": 10, "disk": 64}
SAMPLES_MIN = 9


def levels_off(samples: Sequence[float], slack: float) -> bool:
    """Bounds the slope after the first third of the samples, in which caches fill."""
    if len(samples) < SAMPLES_MIN:
        raise ValueError(f"{len(samples)} samples show no trend; at least {SAMPLES_MIN} are needed")
    third = len(samples) // 3
    warm = samples[third:]
    # A median of slopes can miss one large step, so the level of the last third has a bound of its own.
    if median(warm[-third:]) > 1.5 * median(warm[:-third]) + slack:
        return False
    return slope(warm) * third <= SHARE * median(warm) + slack


def slope(samples: Sequence[float]) -> float:
    """The median growth per sample over all pairs (the Theil-Sen estimator), which the peak of one flood does not move."""
    pairs = combinations(range(len(samples)), 2)
    return median((samples[later] - samples[earlier]) / (later - earlier) for earlier, later in pairs)
