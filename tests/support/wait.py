"""Polls for a condition."""

import time
from collections.abc import Callable
from contextlib import suppress


def until[T](
    condition: Callable[[], T],
    seconds: float = 20,
    *,
    what: str = "a condition",
    interval: float = 0.02,
    retry_on: tuple[type[Exception], ...] = (),
) -> T:
    """Returns the first true result of `condition`. An exception in `retry_on` counts as a false result."""
    deadline = time.monotonic() + seconds
    while True:
        with suppress(*retry_on):
            if result := condition():
                return result
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(interval)
