"""Tests of the alert rules in etc/alerts.yml: unit tests, runbooks and metrics. Needs promtool, but no server."""

import re

import pytest

from harness import REPO, run
from monitoring import documented

RULES = REPO / "etc/alerts.yml"
TESTS = REPO / "tests/system/python/alerts.test.yml"
RUNBOOK = REPO / "docs/operations/alerts.md"


@pytest.fixture
def alerts():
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
    by_name = {}
    for name, labels in found:
        by_name.setdefault(name, set()).update(re.findall(r"(\w+)=", labels))
    return by_name


def links(text):
    """Yield the broken links in the runbook."""
    anchors = {heading.lower() for heading in re.findall(r"^## (\w+)$", text, re.M)}
    for target in re.findall(r"\]\(([^)]+)\)", text):
        path, _, anchor = target.partition("#")
        if (path and not (RUNBOOK.parent / path).exists()) or (not path and anchor not in anchors):
            yield target


def test_promtool_accepts_the_rules():
    run(["promtool", "check", "rules", RULES])


def test_alerts_fire_when_they_should_and_not_in_a_rolling_restart():
    run(["promtool", "test", "rules", TESTS])


def test_every_alert_has_a_unit_test_that_fires_it(alerts):
    assert not list(alerts.keys() ^ fired().keys())


def test_every_alert_has_a_severity_a_summary_a_description_and_a_link_to_its_runbook(alerts):
    assert not [problem for name, rule in alerts.items() for problem in lint(name, rule)]


def test_annotations_use_only_labels_that_the_alert_has(alerts):
    assert not [
        f"{name}: {label}"
        for name, labels in fired().items()
        for label in re.findall(r"\$labels\.(\w+)", alerts.get(name, ""))
        if label not in labels
    ]


def test_the_runbook_has_a_section_for_each_alert_in_the_same_order(alerts):
    text = RUNBOOK.read_text(encoding="utf-8")
    sections = re.findall(r"^## (.+)$", text, re.M)
    assert sections == list(alerts), f"alerts:   {' '.join(alerts)}\nsections: {' '.join(sections)}"


def test_the_links_in_the_runbook_work():
    assert not list(links(RUNBOOK.read_text(encoding="utf-8")))


def test_every_metric_in_an_expression_is_in_docs_reference_metrics_md(alerts):
    assert not list(set().union(*map(metrics_of, alerts.values())) - documented())
