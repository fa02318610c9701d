# SPDX-License-Identifier: MIT
"""The imports of the package, including those inside functions and under TYPE_CHECKING."""

import ast
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

import byzccl

PACKAGE = Path(byzccl.__file__).parent
LAYERS = [  # from the bottom up
    "_C errors machine",
    "_torch",
    "_compatibility _inputs",
    "_health",
    "rule report options _page",
    "catalog column_rules distance_rules pre_aggregations local history",
    "_distributed communicator pending",
    "attack backend collectives functional node _doctor _training",
    "_watch",
    "_probe _verify",
    "_robust",
    "ddp fsdp _elastic",
    "models integrations",
    "lab",
    "__init__ __main__",
]
LAYER = {name: number for number, names in enumerate(LAYERS) for name in names.split()}
MODULES = {
    ".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts).removesuffix(".__init__"): path
    for path in PACKAGE.rglob("*.py")
}


def imported(path):
    """Yields the modules of byzccl that a file names. `from a import b` names a.b if it is one."""
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names if alias.name in MODULES)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path} has a relative import"
            for alias in node.names if node.module in MODULES else ():
                inner = f"{node.module}.{alias.name}"
                yield inner if inner in MODULES or inner == "byzccl._C" else node.module


IMPORTS = {name: set(imported(path)) for name, path in MODULES.items()}
EDGES = sorted((name, other) for name, others in IMPORTS.items() for other in others)


def layer(module):
    return LAYER[[*module.split("."), "__init__"][1]]


def test_imports_point_downward():
    assert [(name, other) for name, other in EDGES if layer(other) > layer(name)] == []


def test_imports_never_name_an_enclosing_package():
    assert [(name, other) for name, other in EDGES if name.startswith(f"{other}.")] == []


def test_imports_form_no_cycle():
    """A cycle raises CycleError, which lists its modules."""
    assert set(TopologicalSorter(IMPORTS).static_order()) == {*MODULES, "byzccl._C"}


def test_only_the_rendezvous_connects_byzccl():
    """A group of torch has none of the safeguards of _C.meet."""
    makers = ("ProcessGroupGloo", "ProcessGroupNCCL", "new_group", "init_process_group")
    found = {
        name
        for name, path in MODULES.items()
        if not name.startswith("byzccl.lab")  # It launches jobs, as a user's program does.
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Call) and ast.unparse(node.func).endswith(makers)
    }
    # These create the program's own process group, and the self-test's baseline.
    assert found == {"byzccl._torch.c10d", "byzccl._elastic.rendezvous", "byzccl._doctor.timing"}


@pytest.mark.parametrize("package", ["ddp", "fsdp", "integrations"])
def test_init_only_exports(package):
    _docstring, *statements = ast.parse(MODULES[f"byzccl.{package}"].read_text()).body
    others = [ast.unparse(node) for node in statements if not isinstance(node, ast.ImportFrom)]
    assert [text for text in others if not text.startswith("__all__ = ")] == []
