"""Sends the same generated requests to two binaries, and fails if anything differs that intended.py does not list.

Each seed gives a policy and 600 steps, which run on a standalone node and through the log of a cluster of one node, with
a clock that only the steps move. Compared are all responses, and at the end the metrics, totals, gaps and credits.
Not compared are positions in the log, the metrics in case.py's UNREPEATABLE_METRICS, and metrics that only the new
binary has. A cluster's times may differ by a few microseconds.
"""
import argparse
import importlib.util
import json
import os
import re
import shutil
import sys
import tempfile
from collections import Counter, namedtuple
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path

from case import FIRST_STEPS, Binaries, Case
from node import NodeError, build_clock
from policies import FEATURES, features, to_toml
from steps import FRONTENDS

HERE = Path(__file__).resolve().parent
MODES = {"standalone": False, "cluster": True}
# While the clock stands still, a cluster's time gains 1 ns with each log entry, and the number of entries varies.
CLUSTER_NANOS_TOLERANCE = 5000
NANOS_FIELD = re.compile(r".*(_ns|_time|retry|next_unit|full|expires)|binary renew: .*amount")
SHOWN_DIFFERENCES_MAX = 6
VOID_RUNS_MAX = 2
# With this many seeds, a run fails unless its cases have used every feature and reached every outcome.
COVERAGE_SEEDS_MIN = 100
OUTCOMES = {
    *(f"{via} {op}" for op, frontends in FRONTENDS.items() for via in frontends),
    *(f"{via} {outcome}" for via in FRONTENDS["check"] for outcome in ("allows", "denies", "rejects")),
    "a total", "a final total", "a gap", "used credits", "a permit", "a reservation", "a replay", "a stale handle",
}
OUTCOME_PATTERNS = {
    "allows": r'"decision": (1|"allow")|^{"status": 200', "denies": r'"decision": (2|"deny")|^{"status": 429',
    "rejects": r'"code": 268|"status": "?:?400',
    "a total": r'"totals": \[{', "a final total": r'"final": true', "a gap": r'"gaps": \[{',
    "used credits": r'"statements".*"used": [1-9]', "a permit": r'"permit \d', "a reservation": r'"reservation \d',
    "a replay": r'"repeated": true', "a stale handle": r'"code": 267',
}

Difference = namedtuple("Difference", "field old new")
# `failure` is a report, or None. `intended` counts the listed differences that appeared.
Result = namedtuple("Result", "failure intended coverage steps")


def differences(old, new, field):
    if isinstance(old, dict) and isinstance(new, dict):
        for key in old | new:
            name = field + ("" if field.endswith(" ") else ".") + key
            yield from differences(old.get(key, "(absent)"), new.get(key, "(absent)"), name)
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        for index, pair in enumerate(zip(old, new)):
            yield from differences(*pair, f"{field}[{index}]")
    elif old != new or type(old) is not type(new):
        yield Difference(field, old, new)


def is_clock_drift(difference):
    field, old, new = difference
    return type(old) is type(new) is int and abs(old - new) <= CLUSTER_NANOS_TOLERANCE and NANOS_FIELD.fullmatch(field)


def first_difference(runs, is_cluster, intended, seen):
    """Returns the first observation that differs, and its differences. Adds the listed fields that differ to `seen`."""
    for old, new in zip(*runs):
        response = new.response
        if old.step["op"] == "metrics":
            response = {name: series for name, series in response.items() if name in old.response}
        unlisted = []
        for difference in differences(old.response, response, f"{old.step['via']} {old.step['op']}: "):
            if listed := {entry.name for entry in intended if re.fullmatch(entry.fields or "", difference.field)}:
                seen |= listed
            elif not (is_cluster and is_clock_drift(difference)):
                unlisted.append(difference)
        if unlisted:
            return old, unlisted
    return None, []


def selects(entry, step, apis):
    requests = [{**request, **request.get("body", {})} for request in step.get("items", [step])]
    known = [request for request in requests if request.get("api") in apis]
    return entry.steps and any(entry.steps(request, apis[request["api"]]) for request in known)


def has_fallen_back(observations):
    """No step causes local fallback. But a node's own log entry can be in flight just as the clock moves."""
    [metrics] = (response for step, _, response in observations if step["op"] == "metrics")
    return any(count != "0" for count in metrics.get("local_answers_total", {}).values())


def compare_mode(case, is_cluster, intended, seen):
    """Returns the old binary's observations, and a report or None."""
    left_out = []
    void_runs = 0
    while True:
        runs = case.run(is_cluster, lambda step, apis: not any(selects(entry, step, apis) for entry in left_out))
        observation, found = first_difference(runs, is_cluster, intended, seen)
        if not found:
            return runs[0], None
        if void_runs < VOID_RUNS_MAX and any(map(has_fallen_back, runs)):
            print(f"{case.directory.name}: a node fell back to local decisions, so the case runs again", flush=True)
            void_runs += 1
            continue

        # The cause is the step that differs, or an earlier step whose response did not show its effect.
        earlier = runs[0][: next(index for index, other in enumerate(runs[0]) if other is observation) + 1]
        plausible = [entry for entry in intended if all(re.fullmatch(entry.effects, field) for field, _, _ in found)]
        causes = (entry for other in reversed(earlier) for entry in plausible
                  if other.step["via"] != "state" and selects(entry, other.step, other.apis))
        if not (cause := next(causes, None)):
            return runs[0], describe(observation, found)
        left_out.append(cause)
        seen.add(cause.name)


def describe(observation, found):
    step, apis, _ = observation
    lines = [f"  {field}\n    old: {old!r}\n    new: {new!r}" for field, old, new in found[:SHOWN_DIFFERENCES_MAX]]
    lines += [f"  and {len(found) - SHOWN_DIFFERENCES_MAX} more"] * (len(found) > SHOWN_DIFFERENCES_MAX)
    policy = to_toml({name: api for name, api in apis.items() if step.get("api", name) == name})
    return "\n".join([*lines, f"  step: {json.dumps(step)}", policy])


def outcomes(observations):
    for step, _, response in observations:
        yield f"{step['via']} {step['op']}"
        text = json.dumps(response)
        for outcome, pattern in OUTCOME_PATTERNS.items():
            if " " in outcome and re.search(pattern, text):
                yield outcome
            elif step["op"] == "check" and re.search(pattern, text):
                yield f"{step['via']} {outcome}"


def compare_seed(binaries, options, seed):
    intended = load_intended(options.intended)
    seen, coverage, steps = set(), set(), 0
    directory = Path(tempfile.mkdtemp(prefix=f"differential-{seed}-"))
    try:
        case = Case(seed, binaries, directory)
        coverage.update(*map(features, case.apis.values()))
        failure = next((f"the new binary refuses this policy:\n{text}" for text in case.refused_policies), None)
        for mode in options.mode or MODES:
            if not failure:
                observations, report = compare_mode(case, MODES[mode], intended, seen)
                coverage.update(outcomes(observations))
                steps += len(observations) - FIRST_STEPS
                failure = report and f"{mode}:\n{report}"
    except NodeError as error:
        failure = str(error)
    if failure:
        return Result(f"seed {seed} (files in {directory}), {failure}", seen, coverage, steps)
    shutil.rmtree(directory)
    return Result(None, seen, coverage, steps)


def load_intended(path):
    spec = importlib.util.spec_from_file_location("intended", path)
    spec.loader.exec_module(module := importlib.util.module_from_spec(spec))
    return module.INTENDED


def missing_upgrade_notes(intended):
    root = HERE.parent.parent
    version = re.search(r'^version = "(.*)"', (root / "Cargo.toml").read_text(), re.MULTILINE)[1]
    path = root / "CHANGELOG.md"
    section = path.read_text().partition(f"\n## {version}")[2].partition("\n## ")[0]
    notes = " ".join(section.split())
    return [f"{path} must name the difference '{entry.name}' with these words: {entry.upgrade_note}"
            for entry in intended if not entry.upgrade_note or entry.upgrade_note not in notes]


def parse_arguments():
    parser = argparse.ArgumentParser(prog="tests/differential/run", description=__doc__,
                                     formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("old", type=os.path.abspath, help="the binary of the last release")
    parser.add_argument("new", type=os.path.abspath, help="the binary to test")
    parser.add_argument("--seeds", type=int, default=4, help="how many seeds to run (default: 4)")
    parser.add_argument("--from", type=int, default=1, dest="first", help="the first seed (default: 1)")
    parser.add_argument("--mode", choices=MODES, action="append", help="run only this mode")
    parser.add_argument("--jobs", type=int, default=4, help="how many seeds to run at once (default: 4)")
    parser.add_argument("--intended", type=Path, default=HERE / "intended.py",
                        help="another list of intended differences, to compare other releases")
    return parser.parse_args()


def main():
    options = parse_arguments()
    intended = load_intended(options.intended)
    problems = missing_upgrade_notes(intended) if options.intended == HERE / "intended.py" else []
    seeds = range(options.first, options.first + options.seeds)
    results = []
    with tempfile.TemporaryDirectory() as directory, ProcessPoolExecutor(options.jobs) as pool:
        binaries = Binaries(options.old, options.new, build_clock(directory))
        for result in pool.map(partial(compare_seed, binaries, options), seeds):
            results.append(result)
            if result.failure:
                print(result.failure, flush=True)

    seen = Counter(name for result in results for name in result.intended)
    for entry in intended:
        print(f"intended, in {seen[entry.name]} seeds: {entry.name}")
    if failed := [seed for seed, result in zip(seeds, results) if result.failure]:
        problems.append(f"these seeds differ: {failed}; repeat one with --from SEED --seeds 1")
    elif len(seeds) >= COVERAGE_SEEDS_MIN:
        unused = (FEATURES | OUTCOMES).difference(*(result.coverage for result in results))
        problems += [f"no case had: {', '.join(sorted(unused))}"] if unused else []
    print(f"compared about {sum(result.steps for result in results)} responses of {len(seeds)} seeds")
    sys.exit("\n".join(problems) or None)


if __name__ == "__main__":
    main()
