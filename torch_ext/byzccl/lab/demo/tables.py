# SPDX-License-Identifier: MIT
"""The demo's results as tables of text, for the terminal and the page alike."""

from __future__ import annotations

from byzccl._cli.views.html import Cell, Table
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
    head = ["rule", "attackers", *map(attack_label, attacks), "steps/s"]
    note = "A rule combines the ranks' gradients, and f is the number of attackers that it expects."
    if any(on_messages(attack) for attack in attacks):
        note += (
            " If an attack alters messages, byzccl computes the mean too, and the accuracy is that "
            "of the honest ranks."
        )
    return Table("Test accuracy after the last step", head, rows, note)


def exclusion_table(results: list[DemoResult]) -> Table:
    """How often Byzantine and honest ranks had no weight, and the Byzantine ranks' total share."""
    attacked = [r for r in results if r.attack != "none"]
    rows = [
        [Cell(text) for text in (rule_label(r.rule), attack_label(r.attack), *exclusions(r))]
        for r in attacked
    ]
    head = ["rule", "attack", "attackers excluded", "honest ranks excluded", "attackers' weight"]
    note = (
        "The table shows in what share of the steps a rank's gradient was excluded, and how much "
        "of the result came from the attackers."
    )
    if any(r.rule.startswith("krum") for r in attacked):
        note += " Krum keeps only one gradient, so it excludes most honest ranks too."
    if any(r.rule != BASELINE and not r.weights for r in attacked):
        note += " A dash marks a rule that selects single values instead of whole gradients."
    return Table("Excluded gradients", head, rows, note)


def exclusions(result: DemoResult) -> list[str]:
    """The three figures in a row of `exclusion_table`."""
    if result.rule == BASELINE:
        weight = len(result.byzantine) / result.workers
    elif result.weights:
        weight = result.byzantine_share()
    else:
        return ["-"] * 3
    shares = result.exclusion(result.byzantine), result.exclusion(result.honest()), weight
    return [f"{100 * share:.0f} %" for share in shares]


def verdict(results: list[DemoResult]) -> list[str]:
    """One sentence per attack, with the accuracy of the plain mean and of the robust rules."""
    lines = []
    for attack, rules in by_attack(results).items():
        mean, robust = rules.get(BASELINE), [r for r in rules.values() if r.rule != BASELINE]
        if mean is None or not robust:
            continue
        best, worst = (pick(robust, key=lambda r: r.accuracy) for pick in (max, min))
        condition = "Without an attack" if attack == "none" else f"Under the attack {attack}"
        span = " to ".join(dict.fromkeys(f"{100 * r.accuracy:.1f} %" for r in (worst, best)))
        lines.append(
            f"{condition}, the accuracy is {100 * mean.accuracy:.1f} % with the plain mean and "
            f"{span} with byzccl."
        )
        if split := sum(not r.replicas_identical for r in rules.values()):
            lines[-1] += (
                f" The honest ranks ended with different models in {split} of {len(rules)} runs."
            )
    return lines
