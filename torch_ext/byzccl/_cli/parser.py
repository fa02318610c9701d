# SPDX-License-Identifier: MIT
"""The parser of the command line."""

import argparse
from typing import NoReturn

from byzccl._base.user_input import printable


class Parser(argparse.ArgumentParser):
    """Reports a usage error in one line. The parsers of the subcommands are of this class too."""

    def error(self, message: str) -> NoReturn:
        self.exit(2, f"{self.prog}: {printable(message)} (--help lists what there is)\n")
