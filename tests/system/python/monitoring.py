"""Reads the dashboards, and the reference of the metrics."""

import json
import re

from harness import REPO

DASHBOARDS = {
    file.name: json.loads(file.read_text(encoding="utf-8"))
    for file in sorted((REPO / "packaging/dashboards").glob("*.json"))
}


def panels_of(dashboard):
    """Return every panel that shows data. Rows only group panels."""
    flat = []
    for panel in dashboard["panels"]:
        flat += [panel, *panel.get("panels", [])]
    return [panel for panel in flat if panel["type"] != "row"]


def documented():
    text = (REPO / "docs/reference/metrics.md").read_text(encoding="utf-8")
    return {found for found in re.findall(r"^\| `(\w+)", text, re.M)}
