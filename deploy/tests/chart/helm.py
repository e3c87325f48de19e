"""Renders a chart as `helm template` does, so `lookup` finds nothing."""

import json
import subprocess
from pathlib import Path

import yaml

TOP = Path(__file__).resolve().parents[3]
CHART = TOP / "deploy/helm"
LOADER = getattr(yaml, "CSafeLoader", yaml.SafeLoader)


def run(*command, stdin=None):
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 0, f"{command} {stdin or ''}\n{done.stdout}{done.stderr}"
    return done.stdout


def render(values, *flags, release="tollkeeper", chart=CHART):
    return run("helm", "template", release, chart, "--namespace=test", "--set=image=test", "--values=-", *flags, stdin=json.dumps(values))


def parse(text):
    """The objects of a rendering, by kind and name."""
    return {(each["kind"], each["metadata"]["name"]): each for each in yaml.load_all(text, LOADER) if each}


def events(each):
    """The events on which Helm runs this hook. A regular object has none."""
    named = each["metadata"].get("annotations", {}).get("helm.sh/hook")
    return named.split(",") if named else []
