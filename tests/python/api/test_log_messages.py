# SPDX-License-Identifier: MIT
"""Every log message comes from the table, and each call gives the values that its row needs."""

import ast
import inspect
import logging
import queue
import re
import threading
from pathlib import Path
from string import Formatter

import byzccl
from byzccl import _C
from byzccl._messages import MESSAGES, SECTIONS, recorders, relay, warn_in_python

NODES = [
    node
    for path in Path(byzccl.__file__).parent.rglob("*.py")
    if path.name != "_messages.py" and "lab" not in path.parts[-3:]
    for node in ast.walk(ast.parse(path.read_text()))
]
CPP = "".join(
    path.read_text()
    for folder in ("csrc", "torch_ext/csrc")
    for path in (Path(__file__).parents[3] / folder).rglob("*.cpp")
    if path.name != "message_table.cpp"
)
CPP_CODES = set(re.findall(r'"([a-z]+(?:-[a-z]+)*)"', CPP)) & set(MESSAGES)


def test_each_warning_of_the_library_has_a_code_of_the_table():
    given = re.findall(
        r"(?:warn\(|give_warning\([\w.()]+,|Warning warning|return)"
        r'\s*\{"([a-z]+-[a-z-]+|reconnected)"',
        CPP,
    )
    assert set(SECTIONS["Communication"]) <= set(given) <= set(MESSAGES)


def test_each_code_is_used_and_each_warning_says_what_to_do():
    assert sum(map(len, SECTIONS.values())) == len(MESSAGES)
    nodes = [*NODES, *ast.walk(ast.parse(inspect.getsource(warn_in_python)))]
    assert MESSAGES.keys() - CPP_CODES <= {x.value for x in nodes if isinstance(x, ast.Constant)}
    warnings = {code: each for code, each in MESSAGES.items() if each.level >= logging.WARNING}
    assert [code for code, each in warnings.items() if not (each.action and each.advice)] == []


def test_no_message_that_cpp_can_give_names_pythons_api():
    python = re.compile(
        r"\b(robust|byzccl|torch|nn|Verifier|Rendezvous)\.\w|[a-z](?<!centered)=|\b(True|False|DDP|Join)\b|--m"
        r"|robustify|no_sync|GradScaler|state_dict|check_replicas|verify_every|persistent\.|\[\["
    )
    rows = {code: row for each in _C.message_table(True).values() for code, row in each.items()}
    # Only Python's hosts choose these cases.
    for case in ("no step", "messages"):
        assert not re.search(rf'Missed\b[^;]*"{case}"', CPP)
        del rows["check-missed"][2][case]
    found = []
    for code in CPP_CODES:
        for part in rows[code][:3]:
            cases = part if isinstance(part, dict) else {"": part}
            texts = [cases["c++"]] if "c++" in cases else cases.values()
            found += [(code, match[0]) for text in texts for match in python.finditer(text)]
    assert "outlier-gradient" in CPP_CODES and found == []
    assert "in robust.altered" in MESSAGES["outlier-gradient"].action


def test_no_call_bypasses_the_table_or_lacks_a_value():
    calls = [(ast.unparse(node.func), node) for node in NODES if isinstance(node, ast.Call)]
    assert [name for name, _ in calls if name.endswith((".warning", "logger.info"))] == []
    said = [
        node for name, node in calls if name == "say" and isinstance(node.args[0], ast.Constant)
    ]
    assert said
    for call in said:
        given = {keyword.arg: keyword.value for keyword in call.keywords}
        given.pop("job_ranks", None)  # say() takes it for the run log, and no text can use it.
        parts, texts, needed = MESSAGES[call.args[0].value][:3], [], set()
        for part in parts:
            if isinstance(part, str):
                texts.append(part)
                continue
            needed.add("case")
            case = given.get("case")
            texts += [part[case.value]] if isinstance(case, ast.Constant) else part.values()
        needed |= {name for _, name, *_ in Formatter().parse("".join(texts)) if name}
        assert needed == given.keys(), ast.unparse(call)


def test_a_thread_of_the_library_never_destroys_a_monitor():
    class Dropped:
        def record_warning(self, warning):
            owners.clear()

        def __del__(self):
            destroyers.put(threading.current_thread())

    owners, destroyers = [Dropped()], queue.SimpleQueue()
    recorders[id(owners[0])] = owners[0]
    (thread := threading.Thread(target=relay, args=["not-fused", "no peer access"])).start()
    assert destroyers.get(timeout=30) is not thread
    thread.join()
