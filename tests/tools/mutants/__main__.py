# SPDX-License-Identifier: MIT
"""Checks that the tests detect every small change to the code. In the kernels, which run on the
device emulator, it drops each barrier, relaxes each memory order, and shifts each comparison,
literal 1, loop start and subscript by one. In the code that runs and guards a collective
(`--part csrc`), it shifts each comparison by one, makes each check pass, and skips each early exit.
In both, it breaks the protocol guards that guards.txt lists.

All mutants are in one build of a copy of the project, and an environment variable selects one. A
mutant runs against the test cases that it would affect, fastest first, until one fails.
equivalent.txt lists the mutants that have no observable effect, with the reasons."""

from __future__ import annotations

import argparse
import concurrent.futures
import json
import math
import os
import re
import sys
import time
from collections import Counter
from pathlib import Path
from typing import Any

from .builds import CAREFUL, MUTATED, PROGRAMS, ROOT, THREADED, build, copy_tree, mutated_files
from .cases import Case, cases_of
from .sites import Site

EQUIVALENT = Path(__file__).parent / "equivalent.txt"
KINDS = ("barrier", "order", "comparison", "one", "start", "index", "guard", "named")
STATES = ("caught", "equivalent", "refuted", "not reached", "survived")
"""A mutant is refuted if equivalent.txt lists it but a test detects it."""


def key_of(site: Site) -> str:
    return f"{Path(site.file).name} | {site.text} | {site.change}"


def equivalent() -> dict[str, str]:
    """Maps each mutant to the reason why it changes nothing."""
    found = {}
    for line in EQUIVALENT.read_text().splitlines():
        if line.strip() and not line.startswith("#"):
            what, _, why = line.rpartition(" | ")
            found[what.strip()] = why.strip()
    return found


def place_of(site: dict[str, Any]) -> tuple[Any, ...]:
    return tuple(site[name] for name in ("file", "text", "change"))


def caught_before(path: Path) -> dict[tuple[Any, ...], str]:
    """Maps each mutant that an earlier run caught to the way in which it was caught."""
    found = json.loads(path.read_text())
    return {place_of(site): site["why"] for site in found if site["state"] == "caught"}


class Hunt:
    """Runs mutants against the test cases, fastest first."""

    def __init__(self, tree: Path, part: str, quick: bool, most: float, doubt: bool) -> None:
        self.known = equivalent()
        self.doubt = doubt
        self.cases: list[Case] = []
        self.threaded: list[Case] = []
        builds = [("", PROGRAMS[part])]
        if part == "kernels" and not quick:
            builds += [("thread", THREADED), ("address", CAREFUL)]
        for sanitize, names in builds:
            folder = build(tree, part, sanitize, names)
            for name in names:
                cases = [case for case in cases_of(folder / name) if case.seconds <= most]
                seconds = sum(case.seconds for case in cases)
                print(f"{name}: {len(cases)} cases, {seconds:.0f} s", flush=True)
                (self.threaded if sanitize == "thread" else self.cases).extend(cases)
        self.cases.sort(key=lambda case: case.seconds)

    def judge(self, site: Site) -> tuple[Site, str, str]:
        reason = self.known.get(key_of(site), "")
        cases = {"order": self.threaded, "barrier": self.cases + self.threaded}.get(
            site.kind, self.cases
        )
        cases = [case for case in cases if site.number in case.reached]
        if reason and not self.doubt:
            return site, "equivalent", reason
        for case in cases:
            if why := case.fails(site.number):
                state = "refuted" if reason else "caught"
                return site, state, f"{Path(case.program).name}, {case.name!r}: {why}"
        if reason:
            return site, "equivalent", reason
        return site, "survived" if cases else "not reached", ""


def table(results: list[tuple[Site, str, str]]) -> str:
    counts = Counter((site.kind, state) for site, state, _ in results)
    head = f"{'':12}" + "".join(f"{state:>14}" for state in ("mutants", *STATES))
    rows = [head]
    for kind in KINDS:
        each = [counts[kind, state] for state in STATES]
        rows.append(f"{kind:12}" + "".join(f"{count:14}" for count in (sum(each), *each)))
    return "\n".join(rows)


def check_equivalent(sites: list[Site], part: str) -> None:
    """Checks that each entry of equivalent.txt for this part matches exactly one mutant."""
    count = Counter(key_of(site) for site in sites)
    others = {path.name for other in MUTATED if other != part for path in mutated_files(other)}
    listed = [what for what in equivalent() if what.partition(" | ")[0] not in others]
    if stale := [what for what in listed if count[what] != 1]:
        raise SystemExit("equivalent.txt: not one mutant each:\n" + "\n".join(stale))


def hunt(part: str, options: argparse.Namespace) -> int:
    folder = ROOT / "build" / "mutants" / part
    path = options.json or folder / "mutants.json"
    sites = copy_tree(folder / "tree", part, options.named)
    if not options.named:
        check_equivalent(sites, part)
    wanted = [s for s in sites if re.search(options.only, f"{s.file}:{s.line}")]
    before = caught_before(options.again) if options.again else {}
    if options.list:
        for site in wanted:
            print(site.number, f"{site.file}:{site.line}", site.kind, site.change, sep="  ")
        return 0
    begin = time.monotonic()
    tree = folder / "tree"
    hunt = Hunt(tree, part, options.quick, options.most, options.doubt)
    results = []

    def judge(site: Site) -> tuple[Site, str, str]:
        why = before.get(place_of(vars(site)))
        return (site, "caught", why) if why else hunt.judge(site)

    with concurrent.futures.ThreadPoolExecutor(options.jobs) as pool:
        for result in pool.map(judge, wanted):
            results.append(result)
            site, state, _ = result
            if state not in ("caught", "equivalent"):
                print(f"{state}: {site.number} {key_of(site)}", flush=True)
            found = [{**vars(site), "state": state, "why": why} for site, state, why in results]
            path.write_text(json.dumps(found, indent=1) + "\n")
    print(f"{len(wanted)} mutants, {time.monotonic() - begin:.0f} s")
    print(table(results))
    return int(any(state not in ("caught", "equivalent") for _, state, _ in results))


def main() -> int:
    parser = argparse.ArgumentParser(prog="mutants", description=__doc__)
    parser.add_argument("--part", choices=PROGRAMS, help="what is changed; not given: all parts")
    parser.add_argument("--named", action="store_true", help="only what guards.txt breaks")
    parser.add_argument("--only", default="", help="regular expression: file:line of the mutants")
    parser.add_argument("--jobs", type=int, default=len(os.sched_getaffinity(0)))
    parser.add_argument("--json", type=Path, help="where the results of a part go")
    parser.add_argument("--again", type=Path, help="JSON of a run: what it caught stays caught")
    parser.add_argument("--quick", action="store_true", help="without the sanitizers' builds")
    parser.add_argument("--most", type=float, default=math.inf, help="seconds of a test case")
    parser.add_argument("--doubt", action="store_true", help="run the equivalent ones too")
    parser.add_argument("--list", action="store_true", help="only list the mutants")
    options = parser.parse_args()
    if options.json and not options.part:
        parser.error("--json is for the results of one --part")
    parts = [options.part] if options.part else list(PROGRAMS)
    return max([hunt(part, options) for part in parts])


if __name__ == "__main__":
    sys.exit(main())
