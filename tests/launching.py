"""The one launcher of the tests and benchmarks in Python. Their folders have a link to this file."""

import contextlib
import os
import signal
import subprocess
import tempfile
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, Self

import waiting

OUTPUT_BYTES_MAX = 64 << 20


class Program:
    """A program in the background, in a process group of its own. The end of a `with` block kills that group.

    Its output is appended to the file `log`, or to a temporary file. The `options` are those of `subprocess.Popen`.
    """

    def __init__(self, command: Iterable[object], log: Path | None = None, **options: Any) -> None:
        self.command = [str(word) for word in command]
        self.log = log.open("a+b") if log else tempfile.TemporaryFile()
        defaults = {"stdin": subprocess.DEVNULL, "stdout": self.log, "stderr": self.log, "start_new_session": True}
        self.options: dict[str, Any] = defaults | options
        self.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()
        self.log.close()

    def start(self) -> None:
        """Starts the program, also again after its end."""
        self.process = subprocess.Popen(self.command, **self.options)

    def is_running(self) -> bool:
        return self.process.poll() is None

    def until(self, what: str, condition: Callable[[], waiting.T], seconds: float = 60) -> waiting.T:
        """Waits like `waiting.until`, but fails at once if the program ends. A refused connection counts as false."""

        def while_running() -> waiting.T:
            assert self.is_running(), f"{self.command} has ended before {what}: {self.output()}"
            return condition()

        return waiting.until(what, while_running, seconds, pause=0.02, ignoring=(ConnectionError,))

    def child(self, name: str = ".*") -> int:
        """Waits for the process that a program such as `unshare --fork` starts, and returns its id."""
        pgrep = ["pgrep", "--oldest", "--exact", "--parent", str(self.process.pid), name]
        return int(self.until("its child starts", lambda: subprocess.run(pgrep, capture_output=True).stdout))

    def wait(self, seconds: float | None = None) -> int:
        """Returns the exit status."""
        return self.process.wait(seconds)

    def stop(self, seconds: float = 60) -> int:
        """Sends SIGTERM, and returns the exit status."""
        self.process.terminate()
        return self.wait(seconds)

    def kill(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.kill()
        self.wait()

    def output(self) -> str:
        return os.pread(self.log.fileno(), OUTPUT_BYTES_MAX, 0).decode(errors="replace")
