"""The intended differences between the last release and this build. Empty the list when a release is made.

Each entry has the reason, and a passage that this version's section of the changelog must contain. There are two kinds:

- `steps` selects steps that are handled differently, which may also change later counters, metrics and totals. If a case
  differs, it runs again without those steps, and must then be equal. Select as few steps as you can. If the steps
  can change only some fields, `effects` is a regular expression for those fields.
- `fields` is a regular expression for fields that differ without any other effect, as a report names them.
"""
from collections import namedtuple

from policies import KINDS
from steps import VALUES

Intended = namedtuple("Intended", "name reason upgrade_note steps effects fields", defaults=[None, ".*", None])
# A customer's first gap also adds a total of 0 units to the list.
GAP_FIELDS = r"state totals: body\.(gaps.*|totals(\[\d+\]\.(gaps.*|complete|direction))?)"


def entries(table):
    """Yields the table, and everything in it."""
    yield table
    for value in table.values() if isinstance(table, dict) else []:
        yield from entries(value)


def limits_with_free_statuses(api):
    """Yields the limits that are charged after the response, by a table in which every other status costs 0."""
    for limit in api["limit"].values():
        tables = [entry["status"] for entry in entries(limit.get("cost")) if isinstance(entry, dict) and "status" in entry]
        if limit.get("charge", "always") != "always" and any(table["*"] == 0 for table in tables):
            yield limit


def attribute_sets(request):
    return [request[key] for key in ("attributes", "second_descriptor") if key in request]


def may_lack(name, attributes, request, api):
    """Forward-auth ignores the value of an attribute that the policy reads from a part of the request."""
    return not attributes.get(name) or request["via"] == "forward-auth" and name in api.get("attribute", {})


def is_check_without_key_of_unlimited_limit(request, api):
    return request["op"] in ("check", "peek", "reserve", "explain", "adjust", "set") and any(
        not attributes.get("status") and may_lack(part.split("/")[0], attributes, request, api)
        for limit in limits_with_free_statuses(api)
        if any("unlimited" in str(limit.get(kind)) for kind in KINDS)
        for part in limit.get("per", [])
        for attributes in attribute_sets(request))


def is_report_with_word_for_status(request, api):
    return request["op"] == "report" and any(limits_with_free_statuses(api)) and any(
        not (attributes.get("status") or "0").isdigit() for attributes in attribute_sets(request))


def is_report_without_status_on_free_route(request, api):
    is_free = request.get("path") == "/login" and any(
        limit["cost"].get("route", {}).get("/login") == 0 for limit in limits_with_free_statuses(api))
    return request["op"] == "report" and is_free and not all(values.get("status") for values in attribute_sets(request))


def overridden_kept_limits(step, api):
    if step["op"] != "overrides":
        return {}
    return {name: limit for name, limit in api["limit"].items() if "keep" in limit and step["body"]["limit"] in (name, "*")}


def disables_kept_limit_for_all_keys(step, api):
    return overridden_kept_limits(step, api) and step.get("mode") in ("off", "shadow") and step["key"] == "*"


def is_blocking(quota):
    return isinstance(quota, str) and (quota == "block" or quota.startswith("0/"))


def may_block_kept_limit(step, api):
    if overridden_kept_limits(step, api):
        return is_blocking(step.get("quota"))
    return step["via"] != "admin" and any(
        any(map(is_blocking, entries(limit.get("calendar")))) for limit in api["limit"].values() if "keep" in limit)


def shadows_link_of_chain(step, api):
    fallbacks = [limit.get("otherwise") for limit in api["limit"].values()]
    return step.get("mode") == "shadow" and any(
        "otherwise" in limit or name in fallbacks for name, limit in overridden_kept_limits(step, api).items())


def may_pass_unusable_attribute(step, api):
    billed = {name: limit for name, limit in api["limit"].items() if "keep" in limit or "otherwise" in limit}
    if step["op"] == "overrides":
        return step.get("mode") in ("off", "shadow") and any(step["limit"] in (name, "*") for name in billed)
    unenforced = str([limit for limit in billed.values() if limit.get("mode") in ("off", "shadow")])
    return any(
        name in unenforced and attributes.get(name) not in valid
        for attributes in attribute_sets(step) for name, (valid, _) in VALUES.items())


def is_flagless_check_with_zero_cost_or_own_calendar(request, api):
    has_no_flags = request.get("options") == [] and not request.get("can_wait") and "id" not in request
    return request["op"] == "check" and has_no_flags and any(
        0 in entries(limit.get("cost")) or "keep" in limit and "attr." in f"{limit.get('anchor')} {limit.get('tz')}"
        for limit in api["limit"].values())


INTENDED = [
    Intended(
        name="binary check without flags",
        reason="A standalone 0.6.0 had a separate path for these checks, which contradicted its path for all other checks.",
        upgrade_note="A binary check without flags now behaves like any other",
        steps=is_flagless_check_with_zero_cost_or_own_calendar,
    ),
    Intended(
        name="unlimited limit without its key",
        reason="0.5.0 allowed a check without the key of a limit that only meters, and 0.6.0 rejected that check.",
        upgrade_note="A check needs no `per` attributes for an unlimited limit",
        steps=is_check_without_key_of_unlimited_limit,
    ),
    Intended(
        name="free status that is a word",
        reason="The total is exact, so 0.5.0 was right to call it complete. 0.6.0 skipped the limit and recorded a gap.",
        upgrade_note="is free and leaves no gap",
        steps=is_report_with_word_for_status,
    ),
    Intended(
        name="free route without a status",
        reason="No status could have a cost, so the total is exact. 0.6.0 recorded a gap, and 0.5.0 did not.",
        upgrade_note="A report needs no status on a route that is free for every status",
        steps=is_report_without_status_on_free_route,
    ),
    Intended(
        name="disabled limit without its key",
        reason="The override lets a request without the key pass unbilled. 0.6.0 recorded no gap for that request.",
        upgrade_note="all current totals of that limit get an `off` gap",
        steps=disables_kept_limit_for_all_keys,
    ),
    Intended(
        name="blocked customer in shadow mode",
        reason="Only that customer's total misses units. 0.6.0 recorded the gap for all customers of the limit.",
        upgrade_note="only that customer's total gets the `shadow` gap",
        steps=may_block_kept_limit,
        effects=GAP_FIELDS,
    ),
    Intended(
        name="fallback behind a link in shadow mode",
        reason="The fallback would have been charged, but 0.6.0 called its total complete.",
        upgrade_note="also marks the totals of its fallbacks",
        steps=shadows_link_of_chain,
        effects=GAP_FIELDS,
    ),
    Intended(
        name="unusable attribute of a limit that is not enforced",
        reason="The request passes unbilled, but 0.6.0 called the total complete.",
        upgrade_note="also leaves a gap if an attribute",
        steps=may_pass_unusable_attribute,
        effects=GAP_FIELDS,
    ),
    Intended(
        name="maximum number of connections",
        reason="The metric showed the setting, even if the node's memory allowed fewer connections.",
        upgrade_note="`tollkeeper_connections_max`",
        fields=r"state metrics: connections_max\..*",
    ),
    Intended(
        name="warning about more specific overrides",
        reason="An override that disables a limit for all keys did not say that other overrides or rules still deny.",
        upgrade_note="warns if more specific overrides",
        fields=r"admin overrides: (.*\.)?warning",
    ),
]
