# SPDX-License-Identifier: MIT
"""Forks the lab's launcher from the test process, because importing torch again is slow."""

import os
import sys
import traceback
from types import SimpleNamespace
from typing import Any

from byzccl.lab.engines import launcher


class Forked:
    """A replacement for subprocess.Popen."""

    def __init__(self, command: list[str], **_: Any) -> None:
        assert command[1:] == ["-m", launcher.__name__]
        (its_input, ours), (result, its_output) = os.pipe(), os.pipe()
        self.pid = os.fork()
        if self.pid == 0:
            try:
                os.dup2(its_input, 0)
                os.dup2(its_output, 1)
                for descriptor in (its_input, ours, result, its_output):
                    os.close(descriptor)
                sys.stdin, sys.stdout = open(0), open(1, "w")  # noqa: SIM115
                launcher.main()
            except BaseException:
                traceback.print_exc()
            finally:
                os._exit(0)
        os.close(its_input)
        os.close(its_output)
        self.stdin, self.stdout = open(ours, "w"), open(result)  # noqa: SIM115

    def wait(self) -> None:
        self.stdout.close()
        os.waitpid(self.pid, 0)


FORKING = SimpleNamespace(Popen=Forked, PIPE=None)
"""The part of subprocess that byzccl.lab.engines.processes uses."""
