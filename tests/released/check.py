# SPDX-License-Identifier: MIT
"""Checks that the byzccl of this Python keeps what earlier releases offered and stored.

    python check.py                  one line for each failure, then a count; exit status 1 if any
    python check.py --source DIR     the checkout, if neither the package nor this file lies in one
    python check.py --torch          also builds the C++ parts that include torch (minutes)
    python check.py --record FOLDER  writes the files of this build, for later releases to read

Each folder beside this file is one release: release.json says what its files must give, api.json
what it offered. Never rewrite such a folder. It needs the packages of byzccl[demo]; headers and
C++ programs need a checkout and a compiler. The last line says what could not be checked.
"""

from __future__ import annotations

import argparse
import ast
import contextlib
import dataclasses
import importlib
import inspect
import io
import json
import logging
import math
import os
import pickle
import platform
import re
import runpy
import shutil
import signal
import socket
import sqlite3
import subprocess
import sys
import tempfile
import textwrap
import time
import warnings
from datetime import timedelta
from functools import partial
from pathlib import Path

os.environ["GLOO_SOCKET_IFNAME"] = "lo"
os.environ["OMP_NUM_THREADS"] = "1"
for _name in ("BYZCCL_ALGORITHM", "BYZCCL_FUSED", "BYZCCL_NUM_THREADS", "RANK", "WORLD_SIZE"):
    os.environ.pop(_name, None)

import torch  # noqa: E402
import torch._dynamo  # noqa: E402  (slow to import: once, before ranks are forked)
import torch.distributed as dist  # noqa: E402
from torch.nn.parallel import DistributedDataParallel  # noqa: E402

import byzccl  # noqa: E402

HERE = Path(__file__).parent
PACKAGE = Path(byzccl.__file__).parent
LIMIT = 600  # seconds for a process of a check
SKIPPED = "not checked: "
MODULES = [
    "byzccl", "byzccl.attack", "byzccl.backend", "byzccl.column_rules", "byzccl.ddp",
    "byzccl.distance_rules", "byzccl.fsdp", "byzccl.functional", "byzccl.pre_aggregations",
]  # fmt: skip
REACHED = ["byzccl.report.Span", "byzccl.report.Healed", "byzccl.machine.Machine"]  # by fields
FRAMEWORKS = ["accelerate", "lightning", "torchft", "torchtitan", "transformers"]
OPERATORS = ["aggregate", "all_reduce", "craft", "pre_aggregate"]


# --- Processes -----------------------------------------------------------------------------------


def told(error):
    return f"{type(error).__name__}: {' '.join(str(error).split())[:170]}"


def forked(calls, limit=LIMIT):
    """What each call returned, each in a process of its own; an exception where one did not."""
    with tempfile.TemporaryDirectory() as folder:
        running = []
        for number, call in enumerate(calls):
            sys.stdout.flush()
            pid = os.fork()
            if pid == 0:
                try:
                    signal.alarm(limit)
                    try:
                        result = call()
                    except BaseException as error:
                        result = RuntimeError(told(error))
                    Path(folder, str(number)).write_bytes(pickle.dumps(result))
                finally:
                    os._exit(0)
            running.append((pid, Path(folder, str(number))))
        results = []
        for pid, file in running:
            _, status = os.waitpid(pid, 0)
            ended = RuntimeError(f"a process crashed or took too long (wait status {status})")
            results.append(pickle.loads(file.read_bytes()) if file.exists() else ended)
        return results


def among(n, body):
    """What body(rank) returned on n ranks over Gloo."""

    def rank_of(where, rank):
        patience = timedelta(seconds=300)
        dist.init_process_group("gloo", where, patience, world_size=n, rank=rank)
        result = body(rank)
        dist.barrier()
        return result

    with tempfile.TemporaryDirectory() as folder:
        calls = [partial(rank_of, f"file://{folder}/store", rank) for rank in range(n)]
        results = forked(calls, LIMIT - 5)
    for result in results:
        if isinstance(result, Exception):
            raise result
    return results


def command(*words):
    """Runs `python -m byzccl WORDS` in this process, and returns what it printed."""
    sys.argv = ["byzccl", *map(str, words)]
    out, errors = io.StringIO(), io.StringIO()
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(errors):
        try:
            runpy.run_module("byzccl", run_name="__main__")
        except SystemExit as end:
            if end.code:
                raise RuntimeError(f"exit status {end.code}: {errors.getvalue()}") from None
    return out.getvalue()


def attempt(what, call):
    """No failure, or the one that `call` raises."""
    try:
        call()
    except Exception as error:
        return [f"{what}: {told(error)}"]
    return []


# --- Values --------------------------------------------------------------------------------------


def plain(value):
    """As JSON holds it."""
    if dataclasses.is_dataclass(value):
        return {
            field.name: plain(getattr(value, field.name)) for field in dataclasses.fields(value)
        }
    if isinstance(value, torch.Tensor):
        return plain(value.tolist())
    if isinstance(value, dict):
        return {key: plain(one) for key, one in value.items()}
    if isinstance(value, (list, tuple)):
        return [plain(one) for one in value]
    if isinstance(value, float) and not math.isfinite(value):
        return str(value)
    return value if isinstance(value, (bool, int, float, str, type(None))) else str(value)


def differences(what, old, new, tolerance=0.0):
    """Where `new` lacks or changes something of `old`. It may have more keys."""
    if isinstance(old, dict) and isinstance(new, dict):
        found = [f"{what}: {key} is gone" for key in old if key not in new]
        for key in filter(new.__contains__, old):
            found += differences(f"{what}: {key}", old[key], new[key], tolerance)
        return found
    if isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        each = (differences(what, a, b, tolerance) for a, b in zip(old, new, strict=True))
        return next(filter(None, each), [])
    if isinstance(old, float) and isinstance(new, float):
        if math.isclose(old, new, rel_tol=tolerance, abs_tol=tolerance * 1e-2):
            return []
    elif old == new:
        return []
    return [f"{what}: was {old!r:.80}, is {new!r:.80}"]


def waves(phase, *shape):
    """Numbers that need no random generator."""
    count = torch.arange(math.prod(shape), dtype=torch.float64)
    return torch.sin(1.7 * count + 0.31 * count * phase + phase).reshape(shape).float()


def network(middle=None):
    net = torch.nn.Sequential(
        torch.nn.Linear(4, 3), middle or torch.nn.Tanh(), torch.nn.Linear(3, 3)
    )
    with torch.no_grad():
        for number, parameter in enumerate(net.parameters()):
            parameter.copy_(0.5 * waves(number, *parameter.shape))
    return net


def backward(model, rank, step, scale=1.0):
    model.zero_grad()
    batch = waves(0.5, 16, 4) + 0.3 * waves(10 * step + rank, 16, 4)
    (scale * model(batch).square().mean()).backward()


def gradient(model):
    return torch.cat([parameter.grad.flatten() for parameter in model.parameters()])


# --- What a release offers -----------------------------------------------------------------------


def parameters(function):
    """[name, kind, default] of each; None where Python cannot tell."""
    try:
        found = inspect.signature(function).parameters.values()
    except (TypeError, ValueError):
        return None
    return [[p.name, p.kind.name, None if p.default is p.empty else repr(p.default)] for p in found]


def set_by_init(cls):
    """Public attributes that the constructors of `cls` give an object."""
    names = set()
    for base in cls.__mro__:
        with contextlib.suppress(TypeError, OSError, KeyError):
            tree = ast.parse(textwrap.dedent(inspect.getsource(vars(base)["__init__"])))
            names |= {
                node.attr
                for node in ast.walk(tree)
                if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)
                if getattr(node.value, "id", "") == "self"
            }
    return names


def describe(name, thing):
    """Entries of api.json: its own, and those of a class's members."""
    if not inspect.isclass(thing):
        if inspect.isroutine(thing):
            return {name: {"is": "function", "parameters": parameters(thing)}}
        return {name: {"is": "module" if inspect.ismodule(thing) else "value"}}
    bases = [base.__name__ for base in thing.__mro__[1:-1] if "pybind" not in base.__name__]
    bases = [base for base in bases if base != "Term"]
    found = {name: {"is": "class", "parameters": parameters(thing), "bases": bases}}
    ours = [base for base in thing.__mro__ if base.__module__.startswith("byzccl")]
    members = {member for base in ours for member in vars(base)} | set_by_init(thing)
    members |= set(getattr(thing, "__dataclass_fields__", ()))
    for member in sorted(member for member in members if not member.startswith("_")):
        value = getattr(thing, member, None)
        if isinstance(value, property):
            entry = {"is": "attribute", "settable": value.fset is not None}
        elif inspect.isfunction(value) or inspect.ismethod(value) or inspect.isbuiltin(value):
            entry = {"is": "function", "parameters": parameters(value)}
        else:
            entry = {"is": "attribute"}
        found[f"{name}.{member}"] = entry
    return found


def integration(name):
    """Its public definitions without their bodies: the framework need not be installed."""
    tree = ast.parse((PACKAGE / "integrations" / f"{name}.py").read_text())
    kept = [node for node in tree.body if isinstance(node, (ast.FunctionDef, ast.ClassDef))]
    kept = [node for node in kept if not node.name.startswith("_")]
    for node in (inner for outer in kept for inner in ast.walk(outer)):
        if isinstance(node, ast.ClassDef):
            node.bases = []
        elif isinstance(node, ast.FunctionDef):
            node.body, node.decorator_list = [ast.Pass()], []
    space = {"__name__": f"byzccl.integrations.{name}"}
    exec("from __future__ import annotations\n" + "\n".join(map(ast.unparse, kept)), space)
    return {node.name: space[node.name] for node in kept}


def resolved(name):
    module, _, last = name.rpartition(".")
    if module.startswith("byzccl.integrations."):
        return integration(module.rpartition(".")[2])[last]
    return getattr(importlib.import_module(module), last)


def python_names():
    names = list(REACHED)
    for module in map(importlib.import_module, MODULES):
        own = [
            name
            for name, thing in vars(module).items()
            if not name.startswith("_") and getattr(thing, "__module__", "") == module.__name__
        ]
        names += [f"{module.__name__}.{name}" for name in getattr(module, "__all__", own)]
    for name in FRAMEWORKS:
        names += [f"byzccl.integrations.{name}.{one}" for one in integration(name)]
    return sorted(names)


def commands():
    """Flags by command, with their defaults and choices."""

    class Caught(Exception):
        pass

    def catch(parser, *_):
        raise Caught(parser)

    def walk(parser, name):
        flags = found.setdefault(name, {})
        for action in parser._actions:
            if isinstance(action, argparse._SubParsersAction):
                for word, inner in action.choices.items():
                    walk(inner, f"{name} {word}".strip())
                continue
            for flag in action.option_strings or [action.dest]:
                flags[flag] = {"required": action.required}
                if flag not in ("--parallel", "-h", "--help"):  # the first is one for each core
                    flags[flag] |= {"values": plain(action.nargs), "default": plain(action.default)}
                if action.choices:
                    flags[flag]["choices"] = dict.fromkeys(map(str, action.choices), True)

    found = {}
    real, argparse.ArgumentParser.parse_args = argparse.ArgumentParser.parse_args, catch
    try:
        for word in ("demo", "lab"):  # their flags are added only if they are called
            try:
                command(word)
            except Caught as caught:
                walk(caught.args[0], "")
    finally:
        argparse.ArgumentParser.parse_args = real
    return found


def tables():
    def terms(infos):
        return {
            info.name: {p.name: {"required": p.required} for p in info.parameters} for info in infos
        }

    attacks = {a.name: {p.name: p.default for p in a.parameters} for a in byzccl.attack.attacks()}
    return {"rules": terms(byzccl.rules()), "steps": terms(byzccl.steps()), "attacks": attacks}


def cmake(source):
    """The headers that are installed, the targets and the options."""
    files = [source / "CMakeLists.txt", *sorted(source.glob("*/CMakeLists.txt"))]
    text = "".join(file.read_text() for file in [*files, *sorted(source.glob("cmake/*.cmake"))])
    headers = [str(path.relative_to(source / "include")) for path in source.glob("include/**/*.h*")]
    installed = (source / "cmake" / "Install.cmake").read_text()
    headers += re.findall(r"torch_ext/csrc/(\w+\.hpp)", installed)
    options = re.findall(r"option\((BYZCCL_\w+)|set\((BYZCCL_\w+) [^\n]*CACHE", text)
    return {
        "headers": sorted(headers),
        "targets": sorted(re.findall(r"add_library\((byzccl::\w+) ALIAS", text)),
        "options": sorted(map("".join, options)),
    }


def calls_that_break(name, old, new):
    if old is None or new is None:
        return []
    now = {key: (place, kind, default) for place, (key, kind, default) in enumerate(new)}
    gone, moved, found = [], [], []
    for place, (key, kind, default) in enumerate(old):
        if kind.startswith("VAR_"):
            gone += [] if any(parameter[1] == kind for parameter in new) else [f"*{key}"]
        elif key not in now:
            gone.append(key)
        elif kind != "KEYWORD_ONLY" and now[key][:2] != (place, kind):
            moved.append(key)
        elif default is not None and now[key][2] != default:
            found.append(f"{name}: the default of {key} was {default}, is {now[key][2]}")
    known = {parameter[0] for parameter in old}
    needed = [key for key, kind, default in new if default is None and not kind.startswith("VAR_")]
    needed = [key for key in needed if key not in known]
    changes = [f"no longer takes {', '.join(gone)}"] if gone else []
    changes += [f"now needs {', '.join(needed)}"] if needed else []
    changes += [f"takes {moved[0]} at another place"] if moved else []
    return ([f"{name} {'; '.join(changes)}"] if changes else []) + found


def check_python(api):
    found = []
    for name, entries in api["python"].items():
        try:
            now = describe(name, resolved(name))
        except (ImportError, AttributeError, KeyError, OSError):
            found.append(f"{name} is gone")
            continue
        for key, old in entries.items():
            new = now.get(key)
            if new is None or new["is"] != old["is"]:
                found.append(f"{key} is gone, or no {old['is']} any more")
                continue
            found += calls_that_break(key, old.get("parameters"), new.get("parameters"))
            lost = [base for base in old.get("bases", ()) if base not in new["bases"]]
            found += [f"{key} is no longer a {base}" for base in lost]
            if old.get("settable") and new.get("settable") is False:
                found.append(f"{key} can no longer be set")
    for name, text in api.get("operators", {}).items():
        operator = getattr(torch.ops.byzccl, name, None)
        old = torch._C.parse_schema(text)
        if operator is None or not operator.default._schema.is_backward_compatible_with(old):
            found.append(f"torch.ops.byzccl.{name} no longer takes what it took")
    return found + differences("tables", api.get("tables", {}), tables())


def check_commands(api):
    now = commands()
    found = differences("python -m byzccl", api["commands"], now)
    for name, old in api["commands"].items():
        needed = [flag for flag, one in now.get(name, {}).items() if one["required"]]
        found += [
            f"python -m byzccl: {name} now needs {flag}" for flag in needed if flag not in old
        ]
    for words, keys in api.get("json", {}).items():
        for key, entries in json.loads(command(*words.split())).items():
            lost = set(keys.get(key, ())) - set(entries[0])
            found += [f"{words}: {key} lack {name}" for name in sorted(lost)]
    return found


def check_cmake(api, source):
    if source is None:
        return [f"{SKIPPED}headers and C++ (no checkout)"]
    now = cmake(source)
    return [
        f"{kind}: {name} is gone"
        for kind, names in api["cmake"].items()
        for name in names
        if name not in now[kind]
    ]


# --- What a release has stored -------------------------------------------------------------------


def check_rules(folder, expected):
    found = []
    for file, texts in expected.items():
        try:
            rules = pickle.loads((folder / file).read_bytes())
        except Exception as error:
            found.append(f"{file} does not load: {told(error)}")
            continue
        for rule, (text, result) in zip(rules, texts, strict=True):
            if str(rule) != text or rule != byzccl.Rule.parse(text):
                found.append(f"{file}: {text} has become {rule!r}")
            got = byzccl.aggregate(waves(1.5, 15, 3), dataclasses.replace(rule), own=0)
            found += differences(f"{file}: {text}", result, plain(got), 1e-4)
    return found


def check_reports(folder, expected):
    reports = pickle.loads((folder / "reports.pickle").read_bytes())
    for report, values in zip(reports, expected, strict=True):
        found = attempt("reports.pickle: repr()", partial(repr, report))
        found += attempt("reports.pickle: excluded", partial(getattr, report, "excluded"))
        now = {key: plain(getattr(report, key)) for key in values if hasattr(report, key)}
        found += differences("reports.pickle", {key: values[key] for key in now}, now)
        lost = [key for key in values if key not in now and key != "excluded"]
        if found or lost:
            return found + [f"reports.pickle: {key} is gone" for key in lost]
    return []


def resumed_ddp(folder, expected, rank):
    """The state is taken whole, and the next gradient is what the release itself went on with."""
    file = expected["files"][rank]
    saved = torch.load(folder / file, weights_only=True)
    model = network()
    model.load_state_dict(saved["model"])
    ddp = DistributedDataParallel(model)
    robust = byzccl.ddp.robustify(ddp, saved["robust"]["rule"], **expected["options"])
    robust.load_state_dict(saved["robust"])
    found = differences(file, plain(saved["robust"]), plain(robust.state_dict()))
    backward(ddp, rank, saved["robust"]["steps"])
    return found + differences(f"{file}: next step", expected["next"], plain(gradient(ddp)), 1e-4)


def sharded(rule):
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    model = fully_shard(network(), mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
    return model, byzccl.fsdp.robustify(model, rule)


def resumed_fsdp(folder, file, rank):
    saved = torch.load(folder / file, weights_only=True)
    model, robust = sharded(saved["rule"])
    robust.load_state_dict(saved)
    found = differences(file, plain(saved), plain(robust.state_dict()))
    backward(model, rank, 0)
    return found + differences(f"{file}: steps", saved["steps"] + 1, robust.state_dict()["steps"])


def environment(folder, release):
    """BYZCCL_NUM_THREADS is tried by the C++ program."""
    group, found = dist.new_group(), []
    os.environ["BYZCCL_ALGORITHM"] = "ring"
    if byzccl.all_reduce(torch.ones(4), "median", group, True).report().algorithm != "ring":
        found.append("BYZCCL_ALGORITHM has no effect")
    del os.environ["BYZCCL_ALGORITHM"]
    if "fused" in release:
        for value in ("0", "1", str(folder / release["fused"])):
            os.environ["BYZCCL_FUSED"] = value
            found += attempt(f"BYZCCL_FUSED={Path(value).name}", byzccl.Communicator)
        os.environ["BYZCCL_FUSED"] = str(folder / "release.json")
        if not attempt("", byzccl.Communicator):
            found.append("the file that BYZCCL_FUSED names is not read")
        del os.environ["BYZCCL_FUSED"]
    return found


def check_among_ranks(folder, release):
    def body(rank):
        found = []
        checks = [partial(resumed_ddp, folder, one, rank) for one in release["ddp"]]
        if "fsdp" in release:
            checks.append(partial(resumed_fsdp, folder, release["fsdp"], rank))
        for check in [*checks, partial(environment, folder, release)]:
            found += attempt(check.func.__name__, lambda: found.extend(check()))  # noqa: B023
        return found

    if "fsdp" in release:
        importlib.import_module("byzccl.fsdp")
    return [line for lines in among(3, body) for line in lines]


def shown_log(folder):
    with tempfile.TemporaryDirectory() as scratch:
        page = Path(scratch, "run.html")
        report = json.loads(command("report", folder / "run.jsonl", "--out", page, "--json"))
        assert page.stat().st_size > 0
    top = json.loads(command("top", folder / "run.jsonl", "--json"))
    return {"top": top, "report": {key: one for key, one in report.items() if key != "page"}}


def check_log(folder, expected):
    return differences("run.jsonl", expected, shown_log(folder), 1e-9)


def shown_lab(folder):
    with tempfile.TemporaryDirectory() as scratch:
        shutil.copy(folder / "lab" / "results.sqlite", scratch)  # opening it writes beside it

        def lab(*words):
            return json.loads(command("lab", *words, "--out", scratch, "--json"))

        planned = lab("plan", "--config", folder / "lab" / "sweep.toml")
        shown = {
            "list": lab("list"),
            "known to plan": [run["why"] in ("done", "code changed") for run in planned["runs"]],
            "runs on the page": lab("report")["runs"],
        }
        with contextlib.closing(sqlite3.connect(Path(scratch, "results.sqlite"))) as base:
            points = base.execute("SELECT key, step, accuracy FROM curves ORDER BY key, step")
            return shown | {"curves": plain(points.fetchall())}


def check_lab(folder, expected):
    return differences("results.sqlite", expected, shown_lab(folder))


# --- C++ -----------------------------------------------------------------------------------------


def check_cpp(release, source, with_torch):
    """Leaves out the parts that do not compile, links as the release said, and runs the rest."""
    compiler = shutil.which(os.environ.get("CXX", "c++"))
    if source is None or compiler is None:
        return [f"{SKIPPED}headers and C++ (no {'compiler' if source else 'checkout'})"]
    file = release["program"]
    lines = (HERE / file).read_text().splitlines()
    libraries = [str(next(PACKAGE.glob(f"lib{name}.so*"))) for name in release["libraries"]]
    flags = [compiler, "-std=c++20", "-w", "-pthread", f"-I{source}/include"]
    folders = [PACKAGE]
    if with_torch:
        root = Path(torch.__file__).parent
        flags += ["-DWITH_TORCH", f"-I{source}/torch_ext/csrc", f"-I{root}/include"]
        flags.append(f"-I{root}/include/torch/csrc/api/include")
        libraries += [f"{PACKAGE}/libbyzccl_torch.so", f"-L{root}/lib", "-ltorch_cpu", "-lc10"]
        folders.append(root / "lib")

    def run(*words, **options):
        settings = {**os.environ, "LC_ALL": "C", "BYZCCL_NUM_THREADS": "3"}
        return subprocess.run(words, capture_output=True, text=True, env=settings, **options)

    failed = {}
    said = run(*flags, "-DWITH_CUDA", "-fsyntax-only", file, cwd=HERE).stderr
    for line, error in re.findall(
        rf"^{file}:(\d+):\d+: (?:fatal )?error: (.*)", said, re.MULTILINE
    ):
        parts = re.findall(r"^#if.*WITHOUT_(\w+)", "\n".join(lines[: int(line)]), re.MULTILINE)
        failed.setdefault(parts[-1] if parts else "common", error)
    found = [f"{file}: part {part} does not compile: {why:.130}" for part, why in failed.items()]
    with tempfile.TemporaryDirectory() as scratch:
        program = f"{scratch}/program"
        flags += [f"-DWITHOUT_{part}" for part in failed]
        paths = [f"-Wl,-rpath,{folder.resolve()}" for folder in folders]
        built = run(*flags, file, *libraries, *paths, "-o", program, cwd=HERE)
        if built.returncode:
            why = re.search(r"(undefined reference|error:).*", built.stderr)
            return [*found, f"{file} does not build: {why[0] if why else built.returncode!s:.130}"]
        ran = run(program, timeout=300)
    found += [f"{file}: {line}" for line in ran.stdout.splitlines()]
    if ran.returncode and not ran.stdout:
        found.append(f"{file} ends with status {ran.returncode}")
    return found


def check_find_package(version, source):
    file = source / "build" / "byzcclConfigVersion.cmake" if source else None
    if file is None or not file.is_file() or not shutil.which("cmake"):
        return [f"{SKIPPED}find_package (no build folder, or no cmake)"]
    major, minor, _ = version.split(".")
    with tempfile.TemporaryDirectory() as scratch:
        script = Path(scratch, "ask.cmake")
        script.write_text(
            f"set(PACKAGE_FIND_VERSION {major}.{minor})\nset(PACKAGE_FIND_VERSION_MAJOR {major})\n"
            f'set(PACKAGE_FIND_VERSION_MINOR {minor})\ninclude("{file.resolve()}")\n'
            'message("${PACKAGE_VERSION_COMPATIBLE}")\n'
        )
        said = subprocess.run(["cmake", "-P", script], capture_output=True, text=True).stderr
    return [] if "TRUE" in said else [f"find_package(byzccl {major}.{minor}) refuses this version"]


# --- What programs of 0.1.0 did ------------------------------------------------------------------


def programs_of_0_1_0_alone():
    def every_attack():
        for info in byzccl.attack.attacks():
            if not info.on_messages and info.name != "stale":
                byzccl.attack.craft(waves(1, 7, 4), info.name, n=9, f=2, rank=8)

    found = attempt("craft() of all that attacks() lists", every_attack)
    found += attempt("mda(f=32) of 65", lambda: byzccl.aggregate(waves(1, 65, 2), "mda(f=32)"))
    if (PACKAGE / "libbyzccl.so.0").exists():
        found.append("libbyzccl.so.0: 0.1.0's programs load it, though structs and enums differ")
    return found


def programs_of_0_1_0(rank):
    def robustified(rule, middle=None, **options):
        ddp = DistributedDataParallel(network(middle))
        return ddp, byzccl.ddp.robustify(ddp, rule, **options)

    def one_bad_rank_after_another():
        ddp, _ = robustified("guarded_mean(f=1)")
        for step in range(22):
            backward(ddp, rank, step, 100 if rank == step // 10 else 1)

    def batch_norm():
        with warnings.catch_warnings():
            warnings.filterwarnings("error", category=UserWarning)
            robustified("median", torch.nn.BatchNorm1d(3))

    def state_of_another_rule():
        saved = torch.load(HERE / "9de424a" / "ddp.pt", weights_only=True)["robust"]
        model = network()
        model[2] = torch.nn.Linear(3, 2)
        byzccl.ddp.robustify(DistributedDataParallel(model), "median").load_state_dict(saved)

    def no_tensor():
        with contextlib.suppress(TypeError, AttributeError, byzccl.MismatchError):
            byzccl.Communicator().all_reduce(None, "median").wait()

    def no_group():
        with contextlib.suppress(RuntimeError):
            byzccl.functional.all_reduce(torch.ones(2), "median", "no_such_group")

    def late_rank():
        dist.barrier()
        group = dist.new_group(timeout=timedelta(seconds=3))
        byzccl.all_reduce(torch.ones(2), "median", group)
        time.sleep(6 if rank == 2 else 0)
        byzccl.all_reduce(torch.ones(2), "median", group)

    programs = {
        "training with never more than f bad ranks in a step": one_bad_rank_after_another,
        "robustify of a BatchNorm where warnings are errors": batch_norm,
        "robust.error = None": lambda: setattr(robustified("median")[1], "error", None),
        "a state whose memory the rule has no use for": state_of_another_rule,
        "except (TypeError, AttributeError) for what is no tensor": no_tensor,
        "except RuntimeError for an unknown group": no_group,
        "a rank later than the group's timeout, within 5 minutes": late_rank,
    }
    return [line for what, program in programs.items() for line in attempt(what, program)]


# --- Recording -----------------------------------------------------------------------------------


def write_json(path, content):
    """With a line for each entry of the second level."""

    def text(value):
        if not isinstance(value, dict):
            return json.dumps(value)
        entries = (f"  {json.dumps(key)}: {json.dumps(one)}" for key, one in value.items())
        return "{\n" + ",\n".join(entries) + "\n }"

    entries = (f" {json.dumps(key)}: {text(value)}" for key, value in content.items())
    path.write_text("{\n" + ",\n".join(entries) + "\n}\n")


def record_rules(folder, files):
    expected = {}
    for file, texts in files.items():
        rules = [byzccl.Rule.parse(text) for text in texts]
        (folder / file).write_bytes(pickle.dumps(rules, protocol=4))
        results = [plain(byzccl.aggregate(waves(1.5, 15, 3), rule, own=0)) for rule in rules]
        expected[file] = list(zip(map(str, rules), results, strict=True))
    return expected


def record_ddp(folder, rank, name, rule, options, robustify=byzccl.ddp.robustify):
    ddp = DistributedDataParallel(network())
    robust = robustify(ddp, rule, **options)
    for step in range(4):
        backward(ddp, rank, step, math.nan if (rank, step) == (2, 1) else 1 + rank)
    files = [name.format(rank=one) for one in range(3)]
    if rank == files.index(files[rank]):
        state = {"model": ddp.module.state_dict(), "robust": robust.state_dict()}
        torch.save(state, folder / files[rank])
    backward(ddp, rank, 4)
    return {"files": files, "options": options, "next": plain(gradient(ddp))}


def record_states(folder, rank):
    rule = "centered_clipping(tau=0.05)"
    ddp = [
        record_ddp(folder, rank, "ddp.pt", rule, {}),
        record_ddp(folder, rank, "ddp_momentum.{rank}.pt", rule, {"momentum": 0.9}),
    ]
    model, robust = sharded("mda(f=1)")
    for step in range(4):
        backward(model, rank, step, math.nan if (rank, step) == (1, 1) else 1 + 9 * (rank == 2))
    if rank == 0:
        torch.save(robust.state_dict(), folder / "fsdp.pt")
    return ddp, byzccl.all_reduce(waves(rank, 8), "mda(f=1)", async_op=True).report()


def record_log(folder, rank):
    socket.gethostname = lambda: f"node-{rank}"
    ddp = DistributedDataParallel(network())
    robust = byzccl.ddp.robustify(ddp, "guarded_mean(f=1)")
    watch = byzccl.watch(robust, log=folder / "run.jsonl", k=2, m=4)
    with contextlib.suppress(byzccl.SuspectError):
        for step in range(30):
            if step == 11:
                watch.release(3)
            scale = 100 if (rank, step // 3) in ((4, 0), (1, 6), (2, 7)) else 1
            data = 0 if rank == 1 and 12 <= step < 15 else rank
            backward(ddp, data, step, math.nan if (rank, step) == (3, 9) else scale)
    watch.close()


def record_lab(folder):
    platform.node = lambda: "node-0"
    (folder / "lab").mkdir()
    (folder / "lab" / "sweep.toml").write_text(
        'data = "synthetic"\nmodel = "logistic"\nsteps = 6\nevaluations = 3\nworkers = 5\n'
        'byzantine = 1\nattack = "sign_flip(scale=10)"\n\n[[runs]]\nrule = "nnm+krum"\n\n'
        '[[runs]]\nsystem = "gossip"\nrule = "median"\n'
    )
    with tempfile.TemporaryDirectory() as out:
        command("lab", "sweep", "--config", folder / "lab" / "sweep.toml", "--out", out, "--json")
        shutil.copy(Path(out, "results.sqlite"), folder / "lab")
    return shown_lab(folder)


def record(folder, source):
    """The table of BYZCCL_FUSED and the C++ program are added by hand."""
    folder.mkdir()
    given = {"f": "f=2", "tau": "tau=0.5"}
    texts = [
        f"{info.name}({','.join(given[p.name] for p in info.parameters if p.required)})"
        for info in byzccl.rules()
    ]
    chains = ["nnm+krum(f=2)", "bucketing(s=2,seed=3)+arc+nnm+median", "clip(tau=1)+mda(f=2)"]
    importlib.import_module("byzccl.fsdp")
    ddp, among_ranks = among(3, partial(record_states, folder))[0]
    reports = [byzccl.explain(waves(1.5, 7, 3), "multi_krum(f=2)"), among_ranks]
    (folder / "reports.pickle").write_bytes(pickle.dumps(reports, protocol=4))
    among(5, partial(record_log, folder))
    write_json(folder / "release.json", {
        "version": byzccl.__version__,
        "program": f"old_{byzccl.__version__.replace('.', '_')}.cpp",
        "libraries": ["byzccl", "byzccl_attack"],
        "rules": record_rules(folder, {"rules.pickle": texts, "rules_with_steps.pickle": chains}),
        "reports": [plain(one) | {"excluded": plain(one.excluded)} for one in reports],
        "ddp": ddp,
        "fsdp": "fsdp.pt",
        "fused": "fused_table.txt",
        "log": shown_log(folder),
        "lab": record_lab(folder),
    })  # fmt: skip
    rules = json.loads(command("rules", "--json"))
    write_json(folder / "api.json", {
        "python": {name: describe(name, resolved(name)) for name in python_names()},
        "operators": {n: str(getattr(torch.ops.byzccl, n).default._schema) for n in OPERATORS},
        "tables": tables(),
        "commands": commands(),
        "json": {"rules --json": {key: sorted(entries[0]) for key, entries in rules.items()}},
        "environment": ["BYZCCL_ALGORITHM", "BYZCCL_FUSED", "BYZCCL_NUM_THREADS"],
        "cmake": cmake(source),
    })  # fmt: skip


# --- All of it -----------------------------------------------------------------------------------


def checks_of(folder, release, source, with_torch):
    api = json.loads((folder / "api.json").read_text())
    yield partial(check_cpp, release, source, with_torch)
    yield partial(check_among_ranks, folder, release)
    yield partial(check_python, api)
    yield partial(check_commands, api)
    yield partial(check_cmake, api, source)
    yield partial(check_find_package, release["version"], source)
    for key, check in (
        ("rules", check_rules), ("reports", check_reports), ("log", check_log), ("lab", check_lab),
    ):  # fmt: skip
        if key in release:
            yield partial(check, folder, release[key])
    if release["version"] == "0.1.0":
        yield partial(programs_of_0_1_0_alone)
        yield partial(check_programs_of_0_1_0)


def check_programs_of_0_1_0():
    return among(3, programs_of_0_1_0)[0]


def checkout():
    folders = [*PACKAGE.resolve().parents[1:2], *HERE.resolve().parents]
    return next((one for one in folders if (one / "include/byzccl/version.hpp").is_file()), None)


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--source", type=Path, default=checkout())
    parser.add_argument("--torch", action="store_true")
    parser.add_argument("--record", type=Path)
    args = parser.parse_args()
    source = args.source and args.source.resolve()
    torch.set_num_threads(1)
    logging.getLogger("byzccl").setLevel(logging.ERROR)
    warnings.simplefilter("ignore")
    if args.record:
        record(args.record, source)
        return 0

    checks = []
    for file in sorted(HERE.glob("*/release.json")):
        release = json.loads(file.read_text())
        found = checks_of(file.parent, release, source, args.torch)
        checks += [(release["version"], check) for check in found]
    results = forked([check for _, check in checks], 1800 if args.torch else LIMIT)
    failures, skipped = {}, set()
    for (version, check), lines in zip(checks, results, strict=True):
        if isinstance(lines, Exception):
            lines = [f"{check.func.__name__} ended early: {lines}"]
        skipped |= {line.removeprefix(SKIPPED) for line in lines if line.startswith(SKIPPED)}
        failures |= {f"{version}: {line}": None for line in lines if not line.startswith(SKIPPED)}
    settled = (HERE / "contradictions.txt").read_text().splitlines()
    settled = [text for text in settled if text and not text.startswith("#")]
    failures = [
        line
        for line in failures
        if not (line.startswith("0.1.0") and any(text in line for text in settled))
    ]
    for line in sorted(failures, key=lambda line: line.partition(":")[0]):
        print(line)
    rest = f"; {SKIPPED}{', '.join(sorted(skipped))}" if skipped else ""
    print(f"{len(failures)} failures{rest}")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
