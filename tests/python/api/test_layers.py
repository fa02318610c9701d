# SPDX-License-Identifier: MIT
"""What each module may import, also inside functions, and whose private names it may use."""

import ast
import re
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

import byzccl
from byzccl import _pickles

PACKAGE = Path(byzccl.__file__).parent
# Each part, and the parts that it may import. It may also import whatever those may.
MAY_IMPORT = {
    "_C": "",
    "errors": "_C",
    "_messages": "errors",
    "_pickles": "",
    "_torch": "_messages",
    "_base": "_torch",
    "options": "_base",
    "_rules": "_base",
    "_collectives": "options _rules",
    "attack": "_collectives",
    "functional": "_collectives",
    "_monitor": "_collectives",
    "_monitor.replicas": "_monitor",
    "_monitor.operators": "_monitor",
    "_monitor.sources": "_monitor.replicas _monitor.operators",
    "_monitor.watch": "_monitor.sources",
    "_monitor.verifier": "_monitor.sources",
    "_monitor.probe": "_monitor.watch",
    "backend": "_monitor",
    "_training": "_monitor.probe",
    "ddp": "_training",
    "fsdp": "_training",
    "_elastic": "ddp",
    "_robustify": "ddp fsdp",
    "integrations": "_robustify",
    "_cli": "_monitor.verifier",
    "lab": "_robustify _cli attack",
    "__main__": "lab",
    "__init__": "_robustify _elastic _cli _pickles attack backend functional",
}
MODULES = {
    ".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts).removesuffix(".__init__"): path
    for path in PACKAGE.rglob("*.py")
}


TREES = {name: ast.parse(path.read_text()) for name, path in MODULES.items()}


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


def part(module):
    names = [*module.split("."), "__init__"]
    return inner if (inner := ".".join(names[1:3])) in MAY_IMPORT else names[1]


def below(name):
    return {name}.union(*map(below, MAY_IMPORT[name].split()))


def test_each_part_imports_only_the_parts_below_it():
    assert {part(name) for name in MODULES} == set(MAY_IMPORT) - {"_C"}
    assert [(name, other) for name, other in EDGES if part(other) not in below(part(name))] == []


def test_imports_never_name_an_enclosing_package():
    assert [(name, other) for name, other in EDGES if name.startswith(f"{other}.")] == []


def test_imports_form_no_cycle():
    """A cycle raises CycleError, which lists its modules."""
    assert set(TopologicalSorter(IMPORTS).static_order()) == {*MODULES, "byzccl._C"}


def test_the_checks_only_read_the_monitor():
    names = "checks", "watched_checks"
    text = "".join(MODULES[f"byzccl._monitor.sources.{name}"].read_text() for name in names)
    queries = {"inspections", "model", "moment", "root"}
    assert set(re.findall(r"monitor\.(\w+)\(", text)) <= queries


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
    # These create the program's own process group, and those that the self-test examines.
    assert found == {
        "byzccl._torch.c10d",
        "byzccl._elastic.rendezvous",
        "byzccl._cli.doctor.known_collectives",
        "byzccl._cli.doctor.links",
    }


@pytest.mark.parametrize("package", ["ddp", "fsdp", "integrations"])
def test_init_only_exports(package):
    _docstring, *statements = ast.parse(MODULES[f"byzccl.{package}"].read_text()).body
    others = [ast.unparse(node) for node in statements if not isinstance(node, ast.ImportFrom)]
    assert [text for text in others if not text.startswith("__all__ = ")] == []


def defined(tree):
    for node in ast.walk(tree):
        match node:
            case ast.FunctionDef(name=name) | ast.ClassDef(name=name) | ast.Name(name, ast.Store()):
                yield name
            case ast.Attribute(ast.Name("self"), name, ast.Store()):
                yield name


OUTSIDE = {name: tree for name, tree in TREES.items() if part(name) != "_torch"}
OURS = {name for tree in OUTSIDE.values() for name in defined(tree)}
OURS |= {"_aggregate_entries", "_rank_", "_source"}  # an operator, part of a file's name, a key
OURS |= set(MAY_IMPORT) | {name for module in _pickles.MOVED_MODULES for name in module.split(".")}
OF_PYTHON = {"_asdict", "_exit", "_field_defaults", "_fields", "_make", "_replace"}
AMBIGUOUS = {"_buffers", "_modules", "_parameters", "_timeout", "_version"}
"""torch uses these too, so they are ours only as attributes of `self`."""
OPTIONAL = {
    "_BaseDataParallel",
    "_DeepSpeedZeroOptimizer_Stage3__",
    "_forward_module",
    "_loss_shifts_labels",
    "_replicated_grad_hook_registered",
    "_sync_replicated_trainable_parameters",
}
"""These names of frameworks may be absent, or follow from a version that is checked."""


def private(text):
    return {name for name in re.findall(r"\b_[A-Za-z]\w*", text) if not name.startswith("_byzccl")}


def foreign_names(tree):
    """Returns the private names of other projects in imports, attributes and strings."""
    found, known = set(), OURS | OF_PYTHON
    for node in ast.walk(tree):
        match node:
            case ast.Import() | ast.ImportFrom() if "byzccl" not in ast.unparse(node):
                found |= private(re.sub(r" as \w+", "", ast.unparse(node)))
            case ast.Attribute(owner, name) if name.startswith("_"):
                path = ast.unparse(owner)
                if re.fullmatch(r"(torch|dist|c10d)(?!\.ops)(\.\w+)*", path):
                    found |= private(name)
                else:
                    found |= private(name) - (known if path == "self" else known - AMBIGUOUS)
            case ast.Constant(str(text)) if re.fullmatch(r"_\w+|torch\.[\w.]+", text):
                found |= private(text) - (known - AMBIGUOUS)
    return found


def test_private_names_stay_in_the_boundary_or_in_an_adapter_that_checks_them():
    adapters = {name for name in OUTSIDE if name.startswith("byzccl.integrations")}
    checked = {
        name
        for adapter in adapters
        for node in ast.walk(OUTSIDE[adapter])
        if isinstance(node, ast.Call) and ast.unparse(node.func) == "require"
        for name in private(node.args[1].value)
    }
    assert [
        (module, name)
        for module, tree in OUTSIDE.items()
        for name in foreign_names(tree) - OPTIONAL - (checked if module in adapters else set())
    ] == []


@pytest.mark.parametrize(
    "line",
    [
        "from torch.utils import _pytree",
        "import torch._dynamo",
        "torch._C.DispatchKey",
        "ddp._join_config",
        "module._parameters",
        "getattr(parameter, '_st_info')",
    ],
)
def test_a_private_name_is_recognized(line):
    assert len(foreign_names(ast.parse(line))) == 1


def test_only_the_boundary_patches_or_searches_the_process():
    frames = r"walk_stack|extract_stack|f_back|f_locals|_getframe|currentframe|inspect\.stack"
    ways = rf"(import|from) (gc|unittest)\b|\b({frames})\b"
    found = {name for name in OUTSIDE if re.search(ways, MODULES[name].read_text())}
    # The lab owns its processes. Under torchft, only a program that passes no model is searched.
    assert {name for name in found if part(name) != "lab"} == {
        "byzccl.integrations._torchft.counts",
        "byzccl._base.interrupts",  # It reads the traceback of an exception.
        "byzccl.backend._sums",  # Only DeepSpeed's frame tells where its padding lies.
        "byzccl.integrations.flower",  # Only its callers tell that a wrapper promises privacy.
    }
