#!/usr/bin/env python3
"""Tests of the alert rules in etc/alerts.yml: unit tests, runbooks and metrics. Needs promtool, but no server."""

import pathlib
import re
import sys

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parent))
from harness import REPO, Failed, check, finish, run
from metrics import documented

RULES = REPO / "etc/alerts.yml"
TESTS = REPO / "tests/system/python/alerts.test.yml"
RUNBOOK = REPO / "docs/operations/alerts.md"


def rules():
    """Return the YAML text of each alert, by the alert's name."""
    _, *blocks = re.split(r"^ +- alert: ", RULES.read_text(encoding="utf-8"), flags=re.M)
    return {block.split(maxsplit=1)[0]: block for block in blocks}


def metrics_of(rule):
    expression = re.search(r"^ {8}expr: (.*?)^ {8}\w", rule, re.M | re.S)[1]
    names = re.findall(r"\b(?:rushkv|process)_\w+", expression)
    return {re.sub(r"_(bucket|sum|count)$", "", name) for name in names}


def lint(name, rule):
    """Return the problems of an alert, as a list of sentences."""
    problems = []
    if not re.search(r"severity: (critical|warning)}", rule):
        problems.append(f"{name} has no severity critical or warning")
    for annotation in ("summary", "description"):
        if not re.search(rf'^ +{annotation}: "[^"]+"$', rule, re.M):
            problems.append(f"{name} has no {annotation}")
    if f"/docs/operations/alerts.md#{name.lower()}\n" not in rule:
        problems.append(f"{name} does not link to its runbook")
    return problems


def fired():
    """Return the labels of each alert that a unit test expects to fire, by the alert's name."""
    found = re.findall(r"ALERTS\{alertname=\"(\w+)\"(.*?)\}", TESTS.read_text(encoding="utf-8"))
    return {name: set(re.findall(r"(\w+)=", labels)) for name, labels in found}


def links(text):
    """Yield the broken links in the runbook."""
    anchors = {heading.lower() for heading in re.findall(r"^## (\w+)$", text, re.M)}
    for target in re.findall(r"\]\(([^)]+)\)", text):
        path, _, anchor = target.partition("#")
        if (path and not (RUNBOOK.parent / path).exists()) or (not path and anchor not in anchors):
            yield target


def expect_none(problems):
    problems = list(problems)
    if problems:
        raise Failed("\n".join(problems))


def main():
    alerts = rules()
    with check("promtool accepts the rules", needed=True):
        run(["promtool", "check", "rules", RULES])
    with check("alerts fire when they should, and not in a rolling restart"):
        run(["promtool", "test", "rules", TESTS])
    with check("every alert has a unit test that fires it"):
        expect_none(alerts.keys() ^ fired().keys())
    with check("every alert has a severity, a summary, a description and a link to its runbook"):
        expect_none(problem for name, rule in alerts.items() for problem in lint(name, rule))
    with check("annotations use only labels that the alert has"):
        expect_none(
            f"{name}: {label}"
            for name, labels in fired().items() for label in re.findall(r"\$labels\.(\w+)", alerts.get(name, ""))
            if label not in labels
        )
    with check("the runbook has a section for each alert, in the same order"):
        text = RUNBOOK.read_text(encoding="utf-8")
        sections = re.findall(r"^## (.+)$", text, re.M)
        if sections != list(alerts):
            raise Failed(f"alerts:   {' '.join(alerts)}\nsections: {' '.join(sections)}")
    with check("the links in the runbook work"):
        expect_none(links(text))
    with check("every metric in an expression is in docs/reference/metrics.md"):
        expect_none(set().union(*map(metrics_of, alerts.values())) - documented())


if __name__ == "__main__":
    finish(main)
