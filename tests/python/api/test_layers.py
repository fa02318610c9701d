# SPDX-License-Identifier: MIT
"""A module of the package imports only from its own layer and from those below it."""

import ast
from pathlib import Path

import byzccl

PACKAGE = Path(byzccl.__file__).parent
LAYERS = [  # from the bottom up
    "_C errors machine _compiler",
    "_compatibility _inputs",
    "rule report options",
    "catalog column_rules distance_rules pre_aggregations local",
    "_distributed communicator pending",
    "attack backend collectives functional node _doctor _training",
    "_watch",
    "_probe",
    "ddp fsdp _elastic",
    "models integrations",
    "lab",
    "__init__ __main__",
]
LAYER = {name: number for number, names in enumerate(LAYERS) for name in names.split()}
UPWARD = {
    ("_compatibility.py", "_distributed"),  # Deprecated arguments inject faults.
    ("_watch/run_page.py", "lab"),  # The report of a run is drawn like the lab's.
}


def imported(path):
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.ImportFrom):
            names = [f"{node.module}.{alias.name}" for alias in node.names]
        else:
            names = [alias.name for alias in node.names] if isinstance(node, ast.Import) else []
        yield from (name.split(".")[1] for name in names if name.startswith("byzccl."))


def test_imports_point_downward():
    upward = set()
    for path in PACKAGE.rglob("*.py"):
        file = path.relative_to(PACKAGE)
        layer = LAYER[file.parts[0].removesuffix(".py")]
        upward |= {(str(file), name) for name in imported(path) if LAYER[name] > layer}
    assert upward == UPWARD
