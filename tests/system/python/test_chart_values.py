"""Renders the Helm chart with values as people type them. Needs micromamba, but no Kubernetes."""

import json
import pathlib
import re
import subprocess
import tomllib
from collections.abc import Callable
from typing import Any

import pytest
import yaml

from harness import REPO, conda_environment, run

# With these, the chart renders every template, except for the job of the first installation.
BASE = """
image: {repository: rushkv}
backup: {url: /backup, claim: backups}
serviceAccount: {create: true}
serviceMonitor: {enabled: true}
networkPolicy: {enabled: true}
"""
SWITCHES = (
    "{bootstrap: X, platformAssignsIds: X, pruneUsers: X, serviceAccount: {create: X}, backup: {restore: X},"
    " podDisruptionBudget: {enabled: X}, networkPolicy: {enabled: X}, serviceMonitor: {enabled: X}}"
)


class Chart:
    def __init__(self, directory: pathlib.Path) -> None:
        self.helm = conda_environment("kubernetes-helm") / "bin/helm"
        self.base, self.values = directory / "base.yaml", directory / "values.yaml"
        self.base.write_text(BASE)

    def template(self, values: str | bytes) -> subprocess.CompletedProcess[str]:
        self.values.write_bytes(values.encode() if isinstance(values, str) else values)
        argv = [self.helm, "template", "kv", REPO / "packaging/helm", "-f", self.base, "-f", self.values]
        done: subprocess.CompletedProcess[str] = run(argv, ok=None)
        return done

    def render(self, values: str | bytes) -> dict[str, Any]:
        """Return the last object of each kind."""
        done = self.template(values)
        assert done.returncode == 0, done.stderr
        objects = [each for each in yaml.safe_load_all(done.stdout) if each]
        return {each["kind"]: each for each in objects} | {"all": objects}


@pytest.fixture
def chart(tmp_path: pathlib.Path) -> Chart:
    return Chart(tmp_path)


def test_switches_are_read_as_in_the_vectors_for_all_programs(chart: Chart) -> None:
    rows = re.findall(r'^switch (".*") (\w+)$', (REPO / "clients/vectors/forms.txt").read_text(), re.MULTILINE)
    assert rows
    clean = {meaning: chart.render(SWITCHES.replace("X", meaning)) for meaning in ("true", "false")}
    for text, meaning in rows:
        if meaning == "invalid":
            assert "use true or false" in chart.template(SWITCHES.replace("X", text)).stderr
        else:
            assert chart.render(SWITCHES.replace("X", text)) == clean[meaning], text


@pytest.mark.parametrize(
    ("typed", "clean"),
    [
        ('replicas: "010 "', "replicas: 10"),
        ("storage: {size: 20 GiB}", "storage: {size: 20Gi}"),
        ("storage: {size: 20gb}", "storage: {size: 20G}"),
        ("storage: {size: 20000000000}", 'storage: {size: "20000000000"}'),
        ("resources: {limits: {memory: 2GiB}}", "resources: {limits: {memory: 2Gi}}"),
        ("env: {RUSHKV__MEMORY: 536870912}", 'env: {RUSHKV__MEMORY: "536870912"}'),
        ("env: {RUSHKV__CLUSTER__REPLACE_AFTER: off}", 'env: {RUSHKV__CLUSTER__REPLACE_AFTER: "off"}'),
        ("quotas: {a/*: 1000000}", 'quotas: {a/*: "1000000"}'),
        ("storage: {size: 500m}", "storage: {size: 500Mi}"),
        ('image: {tag: "v2\\r\\n", pullSecrets: "a, b,"}', "image: {tag: v2, pullSecrets: [a, b]}"),
        ('{secrets: {cluster: " "}, clusterDomain: "k8s "}', "clusterDomain: k8s"),
        (
            'users: [{name: "a ", allow: "read,write *", tokenKeys: "b, c"}]',
            'users: [{name: a, allow: ["read,write *"], tokenKeys: [b, c]}]',
        ),
    ],
)
def test_a_typed_value_gives_the_same_objects_as_a_clean_one(chart: Chart, typed: str, clean: str) -> None:
    assert chart.render(typed) == chart.render(clean)


@pytest.mark.parametrize(
    "save",
    [
        lambda text: text.replace("\n", " \r\n\r\n").encode(),
        lambda text: text.strip().encode("utf-8-sig"),
    ],
    ids=["CRLF", "BOM"],
)
def test_a_file_from_windows(chart: Chart, save: Callable[[str], bytes]) -> None:
    text = "replicas: 5\nclusterDomain: k8s\n"
    assert chart.render(save(text)) == chart.render(text)


@pytest.mark.parametrize(
    ("values", "cause"),
    [
        ("replica: 5", "replica"),
        ("replicas: three", "use a whole number"),
        ('enabled: "false"', "want boolean"),
        ("image: {tag: 1.10}", "want string"),
        ("env: {RUSHKV__ZONE: 01}", "want string"),
        ("podAnnotations: {port: 9180}", "want string"),
        ("extraEnv: [{name: PORT, value: 1}]", "want string"),
        ("backup: {keep: 7}", "want string"),
        ("quotas: {a/*: 500}", "has no unit"),
        ('storage: {size: "1,5Gi"}', "use a size"),
        ('backup: {url: "/backup/a\\r"}', "control characters"),
        ("podDisruptionBudget:", "podDisruptionBudget is empty"),
    ],
)
def test_an_ambiguous_value_is_refused(chart: Chart, values: str, cause: str) -> None:
    assert cause in chart.template(values).stderr


@pytest.mark.parametrize("name", ["true", "123", "a, b: {c} #d"])
def test_text_stays_text(chart: Chart, name: str) -> None:
    def values(name: str) -> str:
        user = {"name": "web", "allow": [], "secret": name}
        return json.dumps(
            {
                "image": {"pullPolicy": name},
                "secrets": {"cluster": name, "clients": name, "backupKey": name},
                "storage": {"className": name},
                "serviceAccount": {"name": name},
                "backup": {"claim": name, "envSecret": name, "keep": name},
                "podLabels": {"label": name},
                "users": [user],
            }
        )

    def text(name: str) -> str:
        return re.sub(r"kv-users-\w+", "", json.dumps(chart.render(values(name))))

    assert text(name) == text("plain-word").replace("plain-word", name)


def test_rules_and_prefixes_reach_the_file_of_users_unchanged(chart: Chart) -> None:
    prefix = ' "a\\b\n[users.x]\x7f\x85<é>'
    objects = chart.render(json.dumps({"users": [{"name": "a.b", "allow": [prefix]}], "quotas": {prefix: "1Gi"}}))
    declared = tomllib.loads(objects["ConfigMap"]["data"]["users.toml"])
    assert (declared["users"]["a.b"]["allow"], declared["quotas"]) == ([prefix], {prefix: "1Gi"})


def test_a_name_that_looks_like_a_switch_and_volumes_without_a_class(chart: Chart) -> None:
    objects = chart.render('{fullnameOverride: "on", storage: {className: "-"}, terminationGracePeriodSeconds: 1e+06}')
    assert all(each["metadata"]["name"].startswith("on") for each in objects["all"])
    nodes = objects["StatefulSet"]["spec"]
    assert nodes["volumeClaimTemplates"][0]["spec"]["storageClassName"] == ""
    assert nodes["template"]["spec"]["terminationGracePeriodSeconds"] == 1_000_000


def test_an_extra_variable_replaces_that_of_the_chart(chart: Chart) -> None:
    zone, memory = {"name": "POD_ZONE", "value": "a"}, {"name": "RUSHKV__MEMORY", "value": "$(LIMIT)"}
    objects = chart.render(json.dumps({"extraEnv": [{"name": "LIMIT", "value": "1Gi"}, memory, zone]}))
    variables = objects["StatefulSet"]["spec"]["template"]["spec"]["containers"][0]["env"]
    assert len({each["name"] for each in variables}) == len(variables)
    assert (variables[1], variables[-1]) == (zone, memory)
