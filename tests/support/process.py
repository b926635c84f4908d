"""Launches a server, or any other program that runs in the background."""

import os
import signal
import subprocess
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from support.wait import until

Command = Sequence[str | Path]


class Process(subprocess.Popen[bytes]):
    """One run of a program, which appends its output to `log_path`. The caller must stop it.

    Without `env`, it inherits the environment. With `own_group`, `stop` also signals its children, which a
    program under a wrapper needs. For a memory limit, pass the command through `Cgroup.wrap`.
    """

    def __init__(
        self,
        command: Command,
        log_path: Path,
        *,
        env: Mapping[str, str] | None = None,
        cwd: Path | None = None,
        own_group: bool = False,
    ) -> None:
        self.log_path = log_path
        self.own_group = own_group
        with log_path.open("ab") as log:
            super().__init__(command, env=env, cwd=cwd, stdout=log, stderr=log, start_new_session=own_group)

    def is_running(self) -> bool:
        return self.poll() is None

    def comes_up(self, is_ready: Callable[[], bool], seconds: float = 20) -> bool:
        """Waits until the program is ready or exits, and returns whether it is running."""
        until(lambda: not self.is_running() or is_ready(), seconds, what=f"readiness or an exit; see {self.log_path}")
        return self.is_running()

    def stop(self, how: signal.Signals, seconds: float | None = None) -> None:
        """Sends the signal unless the program has exited, and waits for the exit."""
        if self.is_running():
            if self.own_group:
                os.killpg(self.pid, how)
            else:
                self.send_signal(how)
        self.wait(seconds)

    def log(self) -> str:
        return self.log_path.read_text(errors="replace")
