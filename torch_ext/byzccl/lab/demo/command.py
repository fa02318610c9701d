# SPDX-License-Identifier: MIT
"""`python -m byzccl demo`: compares rules under attacks on a small training run."""

from __future__ import annotations

import argparse
import base64
import json
import sys
import time
from dataclasses import asdict
from pathlib import Path

import torch
from matplotlib.figure import Figure

from byzccl import attack as adversaries
from byzccl._base.input_limits import MAX_RANKS, check_at_most
from byzccl._base.machine import supports_cuda
from byzccl._base.user_input import error_line, printable
from byzccl._cli.views.html import Section, html, picture
from byzccl._rules.local import explain
from byzccl._rules.rule import core_rule
from byzccl.lab import adversary, data, model
from byzccl.lab.checks import check_sizes
from byzccl.lab.console import bars, exit_on_sigterm, show_table, terminal
from byzccl.lab.demo import plots, side_by_side, tables, tour
from byzccl.lab.demo.coordinator import train
from byzccl.lab.demo.runs import BASELINE, RECIPES, DemoResult, DemoSettings, Run, fit
from byzccl.lab.engines.launcher import RankFailed
from byzccl.lab.environment import environment
from byzccl.lab.experiment import Experiment
from byzccl.lab.outcome import Outcome, json_content
from byzccl.options import CommunicatorOptions


def main(args: argparse.Namespace) -> int:
    torch.set_num_threads(1)  # The workers are forked from this process, and the models are small.
    console = terminal(sys.stderr if args.json else sys.stdout, 120)
    settings = DemoSettings(
        workers=args.workers, byzantine=args.byzantine, steps=args.steps, batch=args.batch,
        lr=args.lr, momentum=args.momentum, model=args.model, algorithm=args.algorithm,
        seed=args.seed, evaluations=min(DemoSettings.evaluations, args.steps), device=args.device,
        data=f"fashion-mnist:{args.data_folder}" if args.data_folder else args.data,
    )  # fmt: skip
    if not 0 <= settings.byzantine < settings.workers or min(settings.steps, settings.batch) < 1:
        console.print("demo: needs 0 <= byzantine < workers, steps >= 1, batch >= 1", style="red")
        return 2
    if settings.seed < 0 or not settings.lr >= 0 or not settings.momentum >= 0:
        console.print("demo: seed, lr and momentum must not be negative", style="red")
        return 2
    if settings.device == "cuda" and not (torch.cuda.device_count() and supports_cuda()):
        console.print("demo: --device cuda needs a GPU and a CUDA build of byzccl", style="red")
        return 2
    try:
        check_at_most("workers", settings.workers, MAX_RANKS)
        check_sizes(
            Experiment(workers=args.workers, steps=args.steps, batch=args.batch, seed=args.seed)
        )
        dataset = data.load(settings.data)
        example = model.build(settings.model, dataset.shape, settings.seed)
        d = sum(parameter.numel() for parameter in example.parameters())
        runs = plan_runs(args.rules, args.attack, settings, d)
        args.out.mkdir(parents=True, exist_ok=True)
        (args.out / "index.html").touch()  # fail now rather than after the training
    except (ValueError, ImportError, OSError) as error:
        console.print(f"demo: {error_line(error)}", style="red")
        return 2
    exit_on_sigterm()
    for sentence in (describe(settings, dataset.name), *fewer_attackers(runs, settings)):
        console.print(sentence)
    if args.tour:
        runs.append(Run("faults", "none", [], faulty=settings.workers // 2))
        runs += [Run(rule, "none", [], link=settings.workers // 2) for rule in (BASELINE, "faults")]
    start = time.perf_counter()
    try:
        with bars(console) as progress:
            results = train(runs, settings, dataset, progress)
            compared = {} if args.tour else side_by_side.run_all(settings, progress)
    except RankFailed as error:
        console.print(f"demo: {error}", style="red")
        return 1
    except KeyboardInterrupt:
        console.print("demo: stopped", style="red")
        return 130
    faults = None
    if args.tour:
        results, faults = results[:-3], tour.Faults(*results[-3:])
    content = write(args.out, settings, dataset.name, results, compared, faults)
    if args.json:
        print(content)
    for table in tables.both(results):
        console.print()
        show_table(table, console)
    console.print()
    for sentence in tables.verdict(results):
        console.print(sentence)
    for paragraph in tour.paragraphs(faults) if faults else []:
        console.print(f"\n{paragraph}")
    console.print(
        f"\nThe {len(runs)} runs took {time.perf_counter() - start:.0f} s. "
        f"The plots and tables are in {printable(str(args.out / 'index.html'))}"
    )
    expected = [r for r in results if not adversary.on_messages(r.attack)]
    if not all(result.replicas_identical for result in expected):
        console.print("demo: the ranks ended with different models", style="red")
        return 1
    return 0


def describe(settings: DemoSettings, dataset: str) -> str:
    """The experiment in a few sentences."""
    last = "rank is" if settings.byzantine == 1 else f"{settings.byzantine} ranks are"
    where = "on GPUs, where byzccl uses NCCL" if settings.device == "cuda" else "over Gloo"
    return (
        f"{settings.workers} ranks train a small {settings.model.upper()} on {dataset} with "
        f"DistributedDataParallel {where}. Each run takes {settings.steps} steps of SGD with "
        f"{settings.batch} images per rank (momentum {settings.momentum:g}, learning rate "
        f"{settings.lr:g} with linear decay, seed {settings.seed}). Under an attack, the last "
        f"{last} Byzantine: an attacker sees the honest gradients and sends a harmful one. "
        "Plain DDP averages all gradients. byzccl combines them with a robust rule instead, using "
        f'algorithm="{settings.algorithm}" unless against= chooses another.'
    )


def plan_runs(rules: list[str], attacks: list[str], settings: DemoSettings, d: int) -> list[Run]:
    """Plans every rule under every attack, on gradients [d]. Raises ValueError for a bad one."""
    n, runs = settings.workers, []
    for attack in attacks:
        for name in rules:
            rule, f = fit(name, n, settings.byzantine)
            run = Run(rule, attack, list(range(n - f, n)))
            rule = run.rule_text(n)
            # Try each rule and attack on zeros, so that errors are reported before training starts.
            if run.rule not in (BASELINE, *RECIPES):
                explain(torch.zeros(n, 1), rule)
                core_rule(rule).check_ranks(n, CommunicatorOptions(settings.algorithm)._core())
            if adversary.on_messages(attack):
                if run.rule == "attackers":
                    raise ValueError(f'against="attackers" would detect {attack} and end the run')
                adversaries.canonical(attack)
            elif f > 0 and adversary.on_gradient(attack):
                trial = adversaries.Adversary(attack)
                trial.craft(torch.zeros(n - f, d), n=n, f=f, rank=n - 1, rule=rule)
            runs.append(run)
    return runs


def fewer_attackers(runs: list[Run], settings: DemoSettings) -> list[str]:
    """A sentence for each rule that faces fewer Byzantine ranks than were requested."""
    counts = {run.rule: len(run.byzantine) for run in runs}
    return [
        f"{rule} faces only {count} of the {settings.byzantine} attackers, because it cannot "
        f"tolerate more among {settings.workers} ranks."
        for rule, count in counts.items()
        if count < settings.byzantine
    ]


def write(
    out: Path,
    settings: DemoSettings,
    dataset: str,
    results: list[DemoResult],
    compared: dict[str, Outcome],
    faults: tour.Faults | None = None,
) -> str:
    """Writes results.json, the plots and index.html, and removes old plots. Returns the JSON."""
    for old in ("accuracy.png", "weights.png", "systems.png", "summary.png"):
        (out / old).unlink(missing_ok=True)
    content = {
        "settings": asdict(settings), "data": dataset, "versions": environment(),
        "runs": [asdict(result) for result in results],
        "systems": {name: outcome.to_json() for name, outcome in compared.items()},
        "device": asdict(faults.device) if faults else None,
        "link": [asdict(faults.plain_link), asdict(faults.checked_link)] if faults else None,
    }  # fmt: skip
    text = json.dumps(json_content(content), allow_nan=False)
    (out / "results.json").write_text(text, encoding="utf-8")

    def section(name: str, figure: Figure, heading: str, note: str) -> Section:
        """The page embeds the picture, which is also saved for use elsewhere."""
        shown = picture(figure, name, note)
        (out / name).write_bytes(base64.b64decode(shown.png))
        return Section(heading, [shown], note)

    up_to = "up to " if any(len(r.byzantine) < settings.byzantine for r in results) else ""
    title = f"{dataset}, {settings.workers} ranks, {up_to}{settings.byzantine} Byzantine"
    note = "Test accuracy over the training steps, with one panel for each attack."
    sections = [section("accuracy.png", plots.accuracy_curves(results, title), "Accuracy", note)]
    if faults:
        figure, note = tour.summary(results, faults, title), " ".join(tour.paragraphs(faults))
        sections.insert(0, section("summary.png", figure, "Summary", note))
    attack = next((r.attack for r in results if r.attack != "none" and r.byzantine), None)
    if weighted := [r for r in results if r.attack == attack and r.weights]:
        title = f"Weight given to each rank under {attack}"
        note = f"{title}. Rules that are not shown decide per coordinate."
        sections.append(section("weights.png", plots.weight_maps(weighted, title), "Weights", note))
    if compared:
        note = side_by_side.caption(settings)
        sections.append(section("systems.png", plots.systems(compared), "Systems", note))
    note = "results.json, beside this page, has all settings, curves and weights."
    sections.append(Section("Tables", tables.both(results), note))
    title = f"byzccl: training with {settings.byzantine} Byzantine ranks of {settings.workers}"
    sentences = [describe(settings, dataset), *tables.verdict(results)]
    (out / "index.html").write_text(html(title, sentences, sections), encoding="utf-8")
    return text
