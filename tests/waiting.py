"""The one wait of the tests and benchmarks in Python. Their folders have a link to this file."""

import contextlib
import time
from collections.abc import Callable
from typing import TypeVar

# The machines of tests/operations run the system's Python, which may lack type parameters.
T = TypeVar("T")


def until(
    what: str,
    condition: Callable[[], T],
    seconds: float = 60,
    pause: float = 0.05,
    ignoring: tuple[type[Exception], ...] = (),
) -> T:
    """Polls until the condition gives a true value, and returns that. An exception in `ignoring` counts as false."""
    deadline = time.monotonic() + seconds
    while True:
        with contextlib.suppress(*ignoring):
            if result := condition():
                return result
        if time.monotonic() >= deadline:
            raise TimeoutError(f"not within {seconds} s: {what}")
        time.sleep(pause)
