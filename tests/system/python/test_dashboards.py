"""Checks that the dashboards in packaging/dashboards follow the conventions. Needs neither root nor a server."""

import re

import pytest

from monitoring import DASHBOARDS, documented, panels_of

BUILT_IN = {"__rate_interval", "__interval", "__range"}
UNITS = {
    "short",
    "none",
    "percentunit",
    "s",
    "ops",
    "reqps",
    "bytes",
    "Bps",
    "dtdurations",
    "dateTimeFromNow",
    "cores",
}


def must(problems, holds, text):
    if not holds:
        problems.append(text)


def lint(dashboard, documented):
    problems = []
    for name in ("uid", "title", "description", "tags", "schemaVersion", "refresh"):
        must(problems, dashboard.get(name), f"the dashboard has no {name}")
    must(problems, dashboard.get("id") is None, "the dashboard contains the id of a server")
    variables = {variable["name"]: variable for variable in dashboard["templating"]["list"]}
    must(problems, variables.get("datasource", {}).get("type") == "datasource", "there is no data source variable")
    must(problems, "allValue" not in variables["job"], "all jobs would include those of other programs")
    for name, variable in variables.items():
        if variable["type"] == "query":
            uid = variable.get("datasource", {}).get("uid")
            must(problems, uid == "${datasource}", f"variable {name}: datasource {uid}")
    ids, titles, taken = set(), set(), {}
    for panel in dashboard["panels"]:
        must(problems, panel["id"] not in ids, f"id {panel['id']} twice")
        ids.add(panel["id"])
        grid = panel["gridPos"]
        must(problems, grid["x"] + grid["w"] <= 24, f"{panel['title']}: wider than the page")
        for x in range(grid["x"], grid["x"] + grid["w"]):
            for y in range(grid["y"], grid["y"] + grid["h"]):
                must(problems, (x, y) not in taken, f"{panel['title']} overlaps {taken.get((x, y))}")
                taken[x, y] = panel["title"]
    for panel in panels_of(dashboard):
        title = panel.get("title", "")
        must(problems, title, f"panel {panel['id']} has no title")
        must(problems, title not in titles, f"two panels are called {title}")
        titles.add(title)
        text = panel.get("description", "")
        must(problems, text.endswith(".") and len(text) > 20, f"{title}: the description is not a sentence")
        must(problems, panel.get("datasource", {}).get("uid") == "${datasource}", f"{title}: the data source is fixed")
        unit = panel["fieldConfig"]["defaults"].get("unit")
        must(problems, unit in UNITS, f"{title}: unit {unit}")
        for target in panel["targets"]:
            problems += [f"{title}: {text}" for text in lint_target(target, variables, documented)]
    return problems


def lint_target(target, variables, documented):
    problems = []
    expression = target["expr"]
    must(problems, target.get("datasource", {}).get("uid") == "${datasource}", "the data source of a target is fixed")
    must(problems, target.get("legendFormat"), "a target has no legend")
    must(problems, target.get("refId"), "a target has no refId")
    for span in re.findall(r"\[([^\]]*)\]", expression):
        must(problems, span == "$__rate_interval", f"a range of [{span}], not [$__rate_interval]")
    for call in re.findall(r"\b(?:rate|increase|irate)\(", expression):
        must(problems, "[$__rate_interval]" in expression, f"{call} without $__rate_interval")
    for name in re.findall(r"\$\{?(\w+)", expression):
        must(problems, name in variables or name in BUILT_IN, f"unknown variable {name}")
    for metric, selector in re.findall(r"\b((?:rushkv|process)_\w+|up)(\{[^}]*\})?", expression):
        must(problems, 'instance=~"$instance"' in selector, f"{metric} does not select by instance")
        must(problems, 'job=~"$job"' in selector, f"{metric} does not select by job")
        if metric.startswith(("rushkv_grpc_requests_total", "rushkv_grpc_request_duration")):
            must(problems, "kind=" in selector, f"{metric} includes streams and the calls between nodes")
        base = re.sub(r"_(bucket|sum|count)$", "", metric)
        must(problems, metric == "up" or {metric, base} & documented, f"{metric} is not in docs/reference/metrics.md")
    return problems


@pytest.mark.parametrize("field", ["uid", "title"])
def test_the_dashboards_differ_in(field):
    assert len({dashboard[field] for dashboard in DASHBOARDS.values()}) == len(DASHBOARDS) > 0


@pytest.mark.parametrize("name", DASHBOARDS)
def test_a_dashboard_follows_the_conventions(name):
    assert lint(DASHBOARDS[name], documented()) == []
