# SPDX-License-Identifier: MIT
"""The demo's results as tables of text, for the terminal and the page alike."""

from __future__ import annotations

from byzccl._page import Cell, Table
from byzccl.lab.adversary import on_messages
from byzccl.lab.demo.runs import BASELINE, RECIPES, DemoResult
from byzccl.lab.results import attack_label, grouped

FAILED = 0.5  # mark an accuracy below this fraction of the plain mean's without attack


def rule_label(rule: str) -> str:
    if rule in RECIPES:
        return f'against="{rule}"'
    return "mean (plain DDP)" if rule == BASELINE else rule


def by_attack(results: list[DemoResult]) -> dict[str, dict[str, DemoResult]]:
    """The results by attack and rule. Every rule has run under every attack."""
    groups = grouped(results, lambda r: r.attack)
    return {attack: {r.rule: r for r in some} for attack, some in groups.items()}


def both(results: list[DemoResult]) -> list[Table]:
    """The second table is left out if there was no attack."""
    return [table for table in (accuracy_table(results), exclusion_table(results)) if table.rows]


def accuracy_table(results: list[DemoResult]) -> Table:
    """Final accuracy, rules down and attacks across, with the speed of each rule."""
    attacks = by_attack(results)
    reference = attacks.get("none", {}).get(BASELINE)
    floor = FAILED * reference.accuracy if reference else 0.0
    rows = []
    for rule, mine in grouped(results, lambda r: r.rule).items():
        row = [Cell(rule_label(rule)), Cell(str(len(mine[0].byzantine)))]
        accuracies = [rules[rule].accuracy for rules in attacks.values()]
        row += [Cell(f"{100 * accuracy:.1f} %", accuracy < floor) for accuracy in accuracies]
        speed = sum(len(r.losses) for r in mine) / max(sum(r.seconds for r in mine), 1e-9)
        rows.append([*row, Cell(f"{speed:.0f}")])
    head = ["rule", "Byz.", *map(attack_label, attacks), "steps/s"]
    note = (
        "Byz.: Byzantine ranks, which is f; a rule whose bound on n does not allow more has fewer."
    )
    if any(on_messages(attack) for attack in attacks):
        note += (
            " Where ranks lie in messages the mean is byzccl's, and accuracy is that of the models "
            "of the other ranks."
        )
    return Table("Accuracy on the test pictures after the last step", head, rows, note)


def exclusion_table(results: list[DemoResult]) -> Table:
    """How often Byzantine and honest ranks had no weight, and the Byzantine ranks' total share."""
    attacked = [r for r in results if r.attack != "none"]
    attacks = by_attack(attacked)
    rows = [
        [Cell(rule_label(rule)), *(Cell(exclusion_text(rules[rule])) for rules in attacks.values())]
        for rule in dict.fromkeys(r.rule for r in attacked)
    ]
    note = (
        "Byzantine ranks / honest ranks: mean part of the steps in which they had no weight; then "
        "the share of the update that the Byzantine ranks had together. krum keeps one rank of "
        "all, so it leaves out most honest ranks as well."
    )
    return Table("Who was left out", ["rule", *map(attack_label, attacks)], rows, note)


def exclusion_text(result: DemoResult) -> str:
    if result.rule == BASELINE:
        return "nobody"
    if not result.weights:
        return "per coordinate"
    bad = 100 * result.exclusion(result.byzantine)
    good = 100 * result.exclusion(result.honest())
    return f"{bad:.0f} % / {good:.0f} %, share {100 * result.byzantine_share():.0f} %"


def verdict(results: list[DemoResult]) -> list[str]:
    """One sentence per attack, with the accuracy of the plain mean and of the robust rules."""
    lines = []
    for attack, rules in by_attack(results).items():
        mean, robust = rules.get(BASELINE), [r for r in rules.values() if r.rule != BASELINE]
        if mean is None or not robust:
            continue
        best, worst = (pick(robust, key=lambda r: r.accuracy) for pick in (max, min))
        lines.append(
            f"{attack_label(attack)}: plain mean {100 * mean.accuracy:.1f} %, robust rules "
            f"{100 * worst.accuracy:.1f} % ({rule_label(worst.rule)}) to "
            f"{100 * best.accuracy:.1f} % ({rule_label(best.rule)})"
        )
        parted = [r for r in (mean, *robust) if not r.replicas_identical]
        if parted:
            lines[-1] += f"; honest replicas parted in {len(parted)} of {len(robust) + 1} runs"
    return lines
