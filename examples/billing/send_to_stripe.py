#!/usr/bin/env python3
"""Sends each final usage total of one limit to a Stripe meter exactly once. See docs/billing/stripe.md.

Requires `tollkeeper` on the PATH, and the environment variables STRIPE_URL and STRIPE_API_KEY.
Exits with 0 on success, 1 if manual action is needed, and 2 on an error.

Without an anchor, an event is dated before the earliest possible end of Stripe's period:

- In UTC, or a zone whose offset has not changed since 2011, at the last second of the window. The date is earlier
  for a billing day after the 28th, and for day 1 east of UTC, because 1 March in Tokyo starts on 28 February in UTC.
- In any other zone, a per-customer zone, or a zone that Python does not know, at least two hours early, to allow for
  daylight saving time.
- If the zone cannot be read from the running policy, as in UTC if the row and the customer's consecutive earlier rows
  all start and end at midnight UTC, at least once between 1 April and 24 October. Otherwise, and always for daily
  windows, at least two hours early.
"""

import argparse
import calendar
import csv
import http.client
import io
import json
import os
import re
import sqlite3
import subprocess
import sys
import time
import uuid
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from urllib.parse import urlencode, urlsplit
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

HOUR = 3600
RETRY_WITHIN = 23 * HOUR  # Stripe deduplicates by identifier for 24 hours.
MARGIN = 600  # Allows for retries, clock skew and Stripe's aggregation delay.
UNITS_MAX = 10**15 - 1
FAILURES_MAX = 3  # Each failure may leave a row in doubt, so stop early during an outage.
CLOCK_CHANGE_MAX = timedelta(hours=2)
DAY = timedelta(days=1)
DAYS_OF_EVERY_MONTH = 28
OLDEST_SUBSCRIPTION = datetime(2011, 1, 1, tzinfo=UTC)  # Stripe launched in 2011.
CUSTOMER = "stripe_customer_id"
ANCHOR = "billing_cycle_anchor"
PROBLEM = "problem"
DUPLICATE = "duplicate: Stripe already has an event with this id, possibly from a copy of this cluster"
UNCONFIRMED = "unconfirmed: Stripe has this id from an earlier attempt, or from a copy of this cluster"
SCHEMA = """
    CREATE TABLE IF NOT EXISTS setup (api, limit_name, event_name, start, is_test);
    CREATE TABLE IF NOT EXISTS remarks (text PRIMARY KEY);
    CREATE TABLE IF NOT EXISTS cluster (secret_fingerprint);
    CREATE TABLE IF NOT EXISTS accepted_gaps (name PRIMARY KEY);
    CREATE TABLE IF NOT EXISTS duplicates (id PRIMARY KEY);  -- rows whose id Stripe has from another sender
    CREATE TABLE IF NOT EXISTS unconfirmed (id PRIMARY KEY);  -- sent rows whose id may be from another sender
    CREATE TABLE IF NOT EXISTS totals (
        id PRIMARY KEY,
        listed,    -- the row as Tollkeeper last listed it
        accepted,  -- the gaps that the operator has accepted
        event,     -- what Stripe has, or may have
        tried_at,  -- since when it may have that
        settled    -- the units and gaps when the row was sent, skipped or marked as done
    );
"""


class Stop(Exception):
    """A fatal error that ends the run."""


class Held(Exception):
    """A row is held back. The message begins with a reason code that the guide explains."""


@dataclass
class Gap:
    """One incident. `start` and `end` are timestamps of fixed width, so they sort by time."""

    cause: str
    start: str
    end: str
    row_ids: set[str] = field(default_factory=set)
    directions: set[str] = field(default_factory=set)

    @classmethod
    def parse(cls, name: str) -> Gap:
        match = re.fullmatch(r"(\w+)@([-:T0-9]{19}Z)/([-:T0-9]{19}Z)", name)
        if not match:
            raise Stop(f"expected a gap such as node_lost@2026-11-20T12:00:00Z/2026-11-20T12:00:04Z, but got {name}")
        return cls(match[1], match[2], match[3])

    @property
    def name(self) -> str:
        return f"{self.cause}@{self.start}/{self.end}"

    def covers(self, gap: Any) -> bool:
        """Returns whether a gap in a row's `gaps` is part of this incident."""
        return bool(gap["cause"] == self.cause and self.start <= gap["from"] and gap["to"] <= self.end)

    def __str__(self) -> str:
        seconds = int((parse_time(self.end) - parse_time(self.start)).total_seconds())
        rows = "1 row" if len(self.row_ids) == 1 else f"{len(self.row_ids)} rows"
        direction = min(self.directions) if len(self.directions) == 1 else "both"
        return f"gap {self.name} {seconds} s, {rows}, {direction}"


def merge_gaps(row_gaps: list[tuple[str, Any]]) -> list[Gap]:
    """Merges gaps with the same cause that overlap or touch, as `history totals` does. Each has its row's id."""
    merged: list[Gap] = []
    for row_id, gap in sorted(row_gaps, key=lambda pair: (pair[1]["cause"], pair[1]["from"])):
        if not merged or merged[-1].cause != gap["cause"] or merged[-1].end < gap["from"]:
            merged.append(Gap(gap["cause"], gap["from"], gap["to"]))
        merged[-1].end = max(merged[-1].end, gap["to"])
        merged[-1].row_ids.add(row_id)
        merged[-1].directions.add(gap.get("direction", "both"))
    return sorted(merged, key=lambda gap: gap.start)


class Customers:
    """The customer file. A row is matched to a line by the columns that are named after its attributes."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.header, self.lines = read_lines(path)
        self.indexes: dict[tuple[str, ...], dict[tuple[str, ...], dict[str, str]]] = {}

    def find(self, key: dict[str, str]) -> dict[str, str]:
        """Returns the usable CUSTOMER and ANCHOR of a row. PROBLEM says why one of them is unusable."""
        name = self.name(key)
        return self.index(tuple(name)).get(tuple(name.values()), {}) if name else {}

    def name(self, key: dict[str, str]) -> dict[str, str]:
        """Returns the attributes that identify a row in the file. `account` is sufficient by itself."""
        name = {attribute.lower(): value for attribute, value in key.items() if attribute.lower() in self.header}
        return {"account": name["account"]} if "account" in name else name

    def why_missing(self, key: dict[str, str]) -> str:
        if not key:
            return "the row has no name"
        name = self.name(key)
        if not name:
            return f"the file has no column {' or '.join(key)}"
        return self.find(key).get(PROBLEM, f"not in the file: no line has this {' and '.join(name)}")

    def index(self, columns: tuple[str, ...]) -> dict[tuple[str, ...], dict[str, str]]:
        """Indexes the lines that have a value in each of the columns."""
        if columns not in self.indexes:
            groups: dict[tuple[str, ...], list[int]] = {}
            for number, cells in self.lines.items():
                name = tuple(cells.get(column, "") for column in columns)
                if all(name):
                    groups.setdefault(name, []).append(number)
            self.indexes[columns] = {name: self.merge(numbers, columns) for name, numbers in groups.items()}
        return self.indexes[columns]

    def merge(self, numbers: list[int], columns: tuple[str, ...]) -> dict[str, str]:
        """Merges the lines that match the same rows, and omits any value that is invalid or ambiguous."""
        where = f"{self.path}:{','.join(map(str, numbers))}"
        about = " and ".join(columns)
        if any(self.header.count(column) > 1 for column in columns):
            return {PROBLEM: f"{self.path}: the first line must name {about} once"}

        customer, *others = {self.lines[number][CUSTOMER] for number in numbers}
        if others:
            return {PROBLEM: f"{where}: these lines give the same {about} different customers"}
        if not re.fullmatch(r"cus_\w+|none", customer, re.ASCII):
            return {PROBLEM: f"{where}: expected an id such as cus_A1, or `none`"}

        if self.header.count(ANCHOR) > 1:
            return {CUSTOMER: customer, PROBLEM: f"{self.path}: the first line must name {ANCHOR} once"}
        anchors = [self.lines[number].get(ANCHOR, "") for number in numbers]
        try:
            times = {parse_time(anchor) if anchor else None for anchor in anchors}
        except (ValueError, OverflowError):
            return {CUSTOMER: customer, PROBLEM: f"{where}: expected an anchor such as 2026-11-01T12:00:00Z"}
        if len(times) > 1:
            return {CUSTOMER: customer, PROBLEM: f"{where}: these lines give the same {about} different anchors"}
        return {CUSTOMER: customer, ANCHOR: anchors[0]}


class Period:
    """The end of the billing period that invoices a row. Stripe renews on the anchor's day and time in UTC.

    A period can therefore end before the row's window. It lasts at least until `earliest_end`. The grace period
    counts from `end`, which is the window's end unless the anchor implies an earlier one.

    `offset` is the UTC offset of the limit's time zone, if that offset is known to be constant.
    """

    def __init__(self, row: Any, anchor: str | None, *, has_zone: bool, offset: timedelta | None = None) -> None:
        start = parse_time(row["from"])
        end = parse_time(row["to"])
        counts_months = row["limit"].endswith(("month", "quarter", "year"))
        has_zone = has_zone or (counts_months and bool(end.hour or end.minute))

        # With an anchor, `earliest` only bounds the search for a renewal, so it stays as early as possible.
        may_change_offset = may_be_east = has_zone
        if offset is not None and not anchor:
            # Only daily windows have a configurable time. Any other row that is not at midnight is from another zone.
            is_in_zone = row["limit"].endswith(".day") or (is_midnight(start + offset) and is_midnight(end + offset))
            if is_in_zone:
                may_change_offset, may_be_east = False, offset > timedelta(0)

        earliest = end - CLOCK_CHANGE_MAX if may_change_offset and end - start > DAY / 2 else end
        if counts_months:
            # An anchor in February has a lower day than later windows: 1 March in Berlin is 28 February in UTC.
            # There, a window from the last day of February even begins on the 27th.
            may_be_27th = may_be_east and (earliest + DAY).day != 1
            earliest = earliest.replace(day=min(earliest.day, DAYS_OF_EVERY_MONTH - may_be_27th))

        if anchor:
            renewal = (last_monthly if counts_months else last_daily)(parse_time(anchor), end)
            near_from = earliest.replace(hour=0, minute=0) if counts_months else earliest
            if renewal >= near_from and renewal > start:
                end = renewal
            earliest = end
        else:
            # The window before a new billing day can be short.
            earliest = max(earliest, start + (end - start) / 2)

        self.earliest_end = int(earliest.timestamp())
        self.end = int(end.timestamp())


def is_midnight(moment: datetime) -> bool:
    return moment.hour == moment.minute == 0


def last_daily(anchor: datetime, until: datetime) -> datetime:
    return until - (until - anchor) % DAY


def last_monthly(anchor: datetime, until: datetime) -> datetime:
    renewals = []
    for month in (until.replace(day=1) - DAY, until):
        _, days = calendar.monthrange(month.year, month.month)
        renewals.append(anchor.replace(year=month.year, month=month.month, day=min(anchor.day, days)))
    return max(renewal for renewal in renewals if renewal <= until)


def parse_time(text: str) -> datetime:
    if re.fullmatch(r"[0-9]{10}", text):
        return datetime.fromtimestamp(int(text), UTC)
    return datetime.strptime(text, "%Y-%m-%dT%H:%M:%S%z").astimezone(UTC)


def read_customers(path: Path) -> dict[str, str]:
    """Returns each account's Stripe customer id, for programs that import this script."""
    customers = Customers(path)
    if "account" not in customers.header:
        raise Stop(f"{path}: the first line must name account once")
    for number, cells in customers.lines.items():
        if not cells.get("account"):
            raise Stop(f"{path}:{number}: expected a value for account")
    index = customers.index(("account",))
    for cells in index.values():
        if CUSTOMER not in cells:
            raise Stop(cells[PROBLEM])
    return {account: cells[CUSTOMER] for (account,), cells in index.items()}


def read_lines(path: Path) -> tuple[list[str], dict[int, dict[str, str]]]:
    """Returns the customer file's columns, and the lines that have a customer id, by line number."""
    data = path.read_bytes()
    try:
        text = data.decode("utf-16" if data[:2] in (b"\xff\xfe", b"\xfe\xff") else "utf-8-sig")
    except UnicodeError:
        raise Stop(f"{path}: save it as CSV in UTF-8") from None
    lines = csv.reader(io.StringIO(text, newline=""), delimiter=max(",;\t", key=text.partition("\n")[0].count))
    header = [cell.strip().lower() for cell in next(lines, [])]
    if header.count(CUSTOMER) != 1:
        raise Stop(f"{path}: the first line must name an attribute such as account, and {CUSTOMER}, each column once")

    customers = {}
    for line in lines:
        cells = dict(zip(header, map(str.strip, line)))
        if cells.get(CUSTOMER):
            customers[lines.line_num] = cells
    return header, customers


def open_record(path: Path, may_create: bool) -> sqlite3.Connection:
    if not may_create and not path.exists():
        raise Stop(f"there is no record {path}; if nothing was ever sent, create it with --start")
    path.touch(0o600)
    record = sqlite3.connect(path, isolation_level=None, timeout=0)
    record.row_factory = sqlite3.Row
    try:
        # The lock lasts until the process ends, and each later statement is durable when it returns.
        record.executescript(f"PRAGMA locking_mode=EXCLUSIVE; PRAGMA synchronous=EXTRA; BEGIN EXCLUSIVE; {SCHEMA} END")
    except sqlite3.Error as error:
        raise Stop(f"{path}: {'another run is using it' if 'locked' in str(error) else error}") from None
    return record


def list_totals(api: str, limit: str, start: str) -> tuple[list[Any], list[str]]:
    """Returns the final rows and the command's warnings. There is no cursor, because an old row can gain a gap."""
    command = ["tollkeeper", "history", "totals", api, "--limit", limit, "--ended-after", start, "--json"]
    done = subprocess.run(command, capture_output=True, check=False)
    if done.returncode:
        raise Stop(f"cannot list the totals: {done.stderr.decode().strip()}")
    about_cursor = ("next time:", "older than `keep`")
    remarks = [line for line in done.stderr.decode().splitlines() if not line.startswith(about_cursor)]
    return [json.loads(line) for line in done.stdout.splitlines()], remarks


def secret_fingerprint() -> str:
    """Returns what identifies the cluster."""
    done = subprocess.run(["tollkeeper", "status", "--json"], capture_output=True, check=False)
    if done.returncode:
        raise Stop(f"cannot identify the cluster: {done.stderr.decode().strip()}")
    fingerprint: str = json.loads(done.stdout)["secret_fingerprint"]
    return fingerprint


def running_zone(api: str, limit: str) -> str | None:
    """Returns the limit's `tz` in the running policy, or None if the policy is unavailable or lacks the limit."""
    done = subprocess.run(["tollkeeper", "policy", "show", "--running"], capture_output=True, check=False)
    unwrapped = re.sub(r"\n {3,}", " ", done.stdout.decode())
    name, _, _ = limit.rpartition(".")

    is_in_api = False
    for line in unwrapped.splitlines():
        words = line.split()
        if line.startswith("api "):
            is_in_api = words[1] == api
        elif is_in_api and words[:2] == [name, "calendar"]:
            return words[words.index("tz") + 1] if "tz" in words[:-1] else "UTC"
    return None


def may_have_zone(api: str, limit: str) -> bool:
    """Returns False if the running policy has the limit in UTC. For programs that import this script."""
    return running_zone(api, limit) != "UTC"


def constant_offset(zone_name: str) -> timedelta | None:
    """Returns the zone's UTC offset, or None if the zone is unknown or a subscription may predate a change."""
    try:
        zone = ZoneInfo(zone_name)
    except (ZoneInfoNotFoundError, ValueError, OSError):
        return None
    seconds = range(int(OLDEST_SUBSCRIPTION.timestamp()), int(time.time()) + 24 * HOUR, 24 * HOUR)
    offsets = {datetime.fromtimestamp(second, zone).utcoffset() for second in seconds}
    return offsets.pop() if len(offsets) == 1 else None


def is_aligned_to_utc(row: Any, starts: dict[tuple[str, str], str]) -> bool:
    """Checks that a row and the customer's consecutive earlier rows are at midnight UTC, also in summer.

    Winter alone proves nothing, because London is then on UTC. `starts` maps each row's hash and end to its start.
    """
    boundaries = [row["to"], row["from"]]
    while (start := starts.get((row["hash"], boundaries[-1]))) and start not in boundaries:
        boundaries.append(start)
    times = [parse_time(boundary) for boundary in boundaries]
    # Every year, European summer time includes 1 April to 24 October.
    has_summer = any((4, 1) <= (moment.month, moment.day) <= (10, 24) for moment in times)
    return has_summer and all(map(is_midnight, times)) and not row["limit"].endswith(".day")


class Sender:
    def __init__(self, args: argparse.Namespace) -> None:
        url, self.key = urlsplit(os.environ.get("STRIPE_URL", "")), os.environ.get("STRIPE_API_KEY", "").strip()
        if not re.fullmatch(r"\w+", self.key) or not (url.scheme == "https" or url.hostname == "127.0.0.1"):
            raise Stop("set STRIPE_API_KEY to a key, and STRIPE_URL to an address with https://")
        connection = http.client.HTTPSConnection if url.scheme == "https" else http.client.HTTPConnection
        self.stripe = connection(url.netloc, timeout=20)
        self.args, self.failures = args, 0
        self.customers = Customers(args.customers)
        self.zone: str | None = None
        self.offset: timedelta | None = None
        self.starts: dict[tuple[str, str], str] = {}
        self.sent_before: set[str] = set()
        self.accepted_gaps: list[Gap] = []
        self.record = open_record(args.record, may_create=bool(args.start))

    def note(self, row_id: str, **values: object) -> None:
        columns = ", ".join(f"{name} = ?" for name in values)
        self.record.execute(f"UPDATE totals SET {columns} WHERE id = ?", [*values.values(), row_id])

    def post(self, row_id: str, event: dict[str, Any], tried_at: float | None, *, was_tried: bool) -> None:
        """Returns once Stripe has the event. Sends no Idempotency-Key, with which a retry would get the same 500.

        `was_tried` is True if an earlier run may have delivered this event.
        """
        identifier = event["identifier"]
        headers = {"Authorization": f"Bearer {self.key}", "Content-Type": "application/x-www-form-urlencoded"}
        for pause in (0, 1, 2, 4, 8):
            time.sleep(pause)
            is_first = tried_at is None
            try:
                if not self.stripe.sock:
                    self.stripe.connect()
                tried_at = tried_at or time.time()
                self.note(row_id, event=json.dumps(event), tried_at=tried_at)
                self.stripe.request("POST", "/v1/billing/meter_events", urlencode(event), headers)
                response = self.stripe.getresponse()
                status, answer = response.status, json.load(response)
            except (OSError, ValueError, http.client.HTTPException) as error:
                self.stripe.close()
                why = repr(error)
                continue
            why = f"{status} {answer.get('error', {}).get('message')}"
            is_repeat = status == 400 and f"already exists with identifier {identifier}" in why
            # Once another sender is known to use this record's ids, a repeat no longer proves that a retry arrived.
            if is_repeat and ((is_first and not was_tried) or (identifier == row_id and self.has_duplicates())):
                self.record.execute("INSERT OR IGNORE INTO duplicates VALUES (?)", [row_id])
                self.note(row_id, event=None, tried_at=None)
                raise Held(DUPLICATE)
            if is_repeat and identifier == row_id:
                # Stripe does not say whose event it has, and cannot look up an event by its identifier.
                self.record.execute("INSERT OR IGNORE INTO unconfirmed VALUES (?)", [row_id])
                print(f"warning: row {row_id} is {UNCONFIRMED}", file=sys.stderr)
            if is_repeat or (status == 200 and answer.get("identifier") == identifier):
                self.failures = 0
                return
            if is_first and status in (400, 401, 403, 404, 429) and "identifier" not in why:
                tried_at = None  # Stripe rejected the only attempt that it could have counted.
                self.note(row_id, event=None, tried_at=None)
            if status in (401, 403):
                raise Stop(f"Stripe refuses the key: {why}")
            if status < 500 and status not in (409, 424, 429):
                raise Held(f"refused: {why}")
        self.failures += 1
        raise Held(f"failed: {why}")

    def has_duplicates(self) -> bool:
        return bool(self.record.execute("SELECT 1 FROM duplicates").fetchone())

    def is_duplicate(self, row_id: str) -> bool:
        return bool(self.record.execute("SELECT 1 FROM duplicates WHERE id = ?", [row_id]).fetchone())

    def is_late(self, timestamp: int) -> bool:
        return bool(time.time() > timestamp + self.args.grace_hours * HOUR - MARGIN)

    def unaccepted_gaps(self, row: Any, saved: sqlite3.Row) -> list[Any]:
        """Returns the row's gaps that the operator has yet to decide on."""
        decided = f"{saved['accepted']} {saved['settled']}"
        return [
            gap
            for gap in row["gaps"]
            if gap_text(gap) not in decided
            and not (self.args.accept_too_low and gap.get("direction") == "too_low")
            and not any(accepted.covers(gap) for accepted in self.accepted_gaps)
        ]

    def send(self, row: Any, saved: sqlite3.Row, event_name: str) -> str:
        """Sends a row that is not settled, and returns its outcome."""
        cells = self.customers.find(row["key"])
        offset = timedelta(0) if self.zone is None and is_aligned_to_utc(row, self.starts) else self.offset
        period = Period(row, cells.get(ANCHOR), has_zone=self.zone != "UTC", offset=offset)

        if saved["event"] and row["id"] not in self.args.resend:
            event = json.loads(saved["event"])
            is_late = self.is_late(max(event["timestamp"], period.end))
            is_stale = is_late or time.time() > saved["tried_at"] + RETRY_WITHIN
            if is_stale or event["payload[value]"] != row["units"] or self.unaccepted_gaps(row, saved):
                raise Held(f"doubt: Stripe may have {saved['event']}")
            self.post(row["id"], event, saved["tried_at"], was_tried=True)
            return self.outcome(row, period, event["timestamp"])

        customer = cells.get(CUSTOMER)
        if customer == "none":
            return "skipped"
        if self.unaccepted_gaps(row, saved):
            raise Held(f"gap: {gaps(row)}")
        if row["units"] == 0:
            return "skipped"
        if not 0 < row["units"] <= UNITS_MAX:
            raise Held("units: Stripe cannot invoice this number")
        if not customer:
            raise Held(f"customer: {self.customers.why_missing(row['key'])}")
        if PROBLEM in cells:
            print(f"warning: ignoring the anchor for row {row['id']}: {cells[PROBLEM]}", file=sys.stderr)

        identifier = json.loads(saved["event"])["identifier"] if saved["event"] else row["id"]
        if self.is_duplicate(row["id"]) and identifier == row["id"]:
            if row["id"] not in self.args.resend:
                raise Held(DUPLICATE)
            identifier = f"{row['id']}-{uuid.uuid4().hex}"

        # An end is the first second of the next period. Any earlier date might precede a new subscription.
        timestamp = period.earliest_end - 1
        if self.is_late(period.end):
            if row["id"] not in self.args.next_invoice:
                raise Held("late: its invoice may be closed")
            timestamp = int(time.time())
        payload = {"payload[stripe_customer_id]": customer, "payload[value]": row["units"]}
        event = {"event_name": event_name, "identifier": identifier, "timestamp": timestamp, **payload}
        self.post(row["id"], event, None, was_tried=bool(saved["event"]))
        return self.outcome(row, period, timestamp)

    def outcome(self, row: Any, period: Period, timestamp: int) -> str:
        """A sent row is `unsure` if only the subscription's anchor could confirm that an invoice includes it."""
        if timestamp >= period.end - 1:
            return "sent"
        is_days_early = period.end - timestamp > DAY.total_seconds()
        is_first = row["hash"] not in self.sent_before
        if (is_first and is_days_early) or self.is_late(timestamp):
            return "unsure"
        if is_first:
            dated = f"{datetime.fromtimestamp(timestamp, UTC):%Y-%m-%dT%H:%M:%SZ}"
            print(f"warning: no invoice has row {row['id']} if its subscription began after {dated}", file=sys.stderr)
        return "sent"

    def decide(self) -> None:
        """Records the operator's decisions. They apply to the rows as the previous run listed them."""
        row_ids = [name for name in self.args.accept_gaps if "@" not in name]
        for row_id in row_ids + self.args.next_invoice + self.args.resend + self.args.done:
            saved = self.record.execute("SELECT listed FROM totals WHERE id = ?", [row_id]).fetchone()
            if not saved:
                raise Stop(f"the record has no row {row_id}")
            if row_id in self.args.accept_gaps:
                self.note(row_id, accepted=gaps(json.loads(saved["listed"])))
            if row_id in self.args.done:
                self.note(row_id, settled=summary(json.loads(saved["listed"])))

    def accept_gaps(self) -> None:
        """Records the gaps that the operator accepts for all rows, including rows that become final later."""
        names = [name for name in self.args.accept_gaps if "@" in name]
        rows = self.saved_rows() if names else []
        for gap in map(Gap.parse, names):
            if not any(gap.covers(found) for row in rows for found in row["gaps"]):
                raise Stop(f"no row has a gap within {gap.name}")
            if parse_time(gap.end).timestamp() > time.time() and gap.end > max(row["to"] for row in rows):
                raise Stop(f"{gap.name} ends in the future, so it would also accept later incidents")
            self.record.execute("INSERT OR IGNORE INTO accepted_gaps VALUES (?)", [gap.name])
        self.accepted_gaps = [Gap.parse(name) for (name,) in self.record.execute("SELECT name FROM accepted_gaps")]

    def saved_rows(self) -> list[Any]:
        return [json.loads(listed) for (listed,) in self.record.execute("SELECT listed FROM totals")]

    def check_cluster(self, rows: list[Any], fingerprint: str) -> None:
        """Stops if the record belongs to another cluster, whose own record would send the same rows again."""
        known = self.record.execute("SELECT secret_fingerprint FROM cluster").fetchone()
        if known:
            is_foreign = known[0] != fingerprint
        else:
            # Ids differ between clusters, so another cluster lists only unknown rows for the periods in the record.
            saved = self.saved_rows()
            last_end = max((row["to"] for row in saved), default="")
            earlier = {row["id"] for row in rows if row["to"] <= last_end}
            is_foreign = bool(earlier) and earlier.isdisjoint(row["id"] for row in saved)

        if is_foreign and not self.args.new_cluster:
            raise Stop(
                f"{self.args.record} belongs to another cluster; check TOLLKEEPER_ADMIN, "
                "or pass --new-cluster once if this cluster has replaced the other one"
            )
        if is_foreign or not known:
            self.record.execute("DELETE FROM cluster")
            self.record.execute("INSERT INTO cluster VALUES (?)", [fingerprint])

    def run(self) -> int:
        record, is_test = self.record, "_test_" in self.key
        setup = record.execute("SELECT * FROM setup").fetchone()
        if bool(setup) == bool(self.args.start):
            raise Stop("--start is required on a record's first run, and not allowed afterwards")
        api, limit, event_name, start, was_test = setup or [*self.args.start, is_test]
        if "." not in limit:
            raise Stop(f"name one window, such as {limit}.month: all windows of a limit count the same requests")
        if is_test != was_test:
            raise Stop("a test key and a live key cannot share a record")
        rows, remarks = list_totals(api, limit, start)
        self.zone = running_zone(api, limit)
        self.offset = constant_offset(self.zone) if self.zone else None
        self.starts = {(row["hash"], row["to"]): row["from"] for row in rows}
        fingerprint = secret_fingerprint()

        record.execute("BEGIN")
        self.check_cluster(rows, fingerprint)
        if not setup:
            record.execute("INSERT INTO setup VALUES (?, ?, ?, ?, ?)", [*self.args.start, is_test])
        self.decide()
        record.executemany(
            "INSERT INTO totals (id, listed) VALUES (?, ?) ON CONFLICT (id) DO UPDATE SET listed = excluded.listed",
            [(row["id"], json.dumps(row)) for row in rows],
        )
        self.accept_gaps()
        code = 0
        for remark in remarks:
            if record.execute("INSERT OR IGNORE INTO remarks VALUES (?)", [remark]).rowcount:
                print("note", remark)
                code = 1
        record.execute("END")
        return max(code, self.send_all(event_name))

    def send_all(self, event_name: str) -> int:
        """Sends the rows that are not settled, lists the gaps that hold rows back, and returns the exit code."""
        code = 0
        undecided: list[tuple[str, Any]] = []
        for saved in self.record.execute("SELECT * FROM totals ORDER BY rowid").fetchall():
            row = json.loads(saved["listed"])
            if saved["settled"] and saved["event"]:
                self.sent_before.add(row["hash"])
            if saved["settled"] == summary(row):
                continue
            unaccepted = self.unaccepted_gaps(row, saved)
            if row["gaps"] and not unaccepted and (saved["settled"] or "").startswith(f"{row['units']} units "):
                continue  # The row was handled before it got a gap that is accepted.
            values = ", ".join(self.customers.name(row["key"]).values())
            name = json.dumps(values or f"@hash={row['hash']}", ensure_ascii=False)
            about = f"{row['id']} {name} {row['units']} until {row['to']}"
            try:
                if saved["settled"]:
                    raise Held(f"changed: from {saved['settled']} to {summary(row)}")
                outcome = self.send(row, saved, event_name)
                self.note(row["id"], settled=summary(row))
                if outcome == "unsure":
                    print("sent", about, f"unsure: check that it was invoiced, and add {ANCHOR} to the file")
                    code = 1
                else:
                    print(outcome, about)
            except Held as why:
                print("held", about, why)
                undecided += [(row["id"], gap) for gap in unaccepted]
                code = 1
            if self.failures == FAILURES_MAX:
                raise Stop("Stripe keeps failing; the next run resumes from here")

        for gap in merge_gaps(undecided):
            print(gap)
        return max(code, self.report_unconfirmed())

    def report_unconfirmed(self) -> int:
        """Lists each unconfirmed row once, if another sender is known to use the same ids. Returns the exit code."""
        if not self.has_duplicates():
            return 0
        saved = self.record.execute("SELECT id, event FROM totals JOIN unconfirmed USING (id)").fetchall()
        for row_id, event in saved:
            print(f"note row {row_id} is {UNCONFIRMED}; check that Stripe has {event}")
        self.record.execute("DELETE FROM unconfirmed")
        return int(bool(saved))


def gaps(row: Any) -> str:
    return ", ".join(map(gap_text, row["gaps"]))


def gap_text(gap: Any) -> str:
    return f"{gap['cause']} {gap['from']}/{gap['to']}"


def summary(row: Any) -> str:
    return f"{row['units']} units ({gaps(row) or 'no gap'})"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("record", type=Path, help="database that records which rows were sent")
    parser.add_argument("customers", type=Path, help=f"CSV with the columns account (or your attribute) and {CUSTOMER}")
    parser.add_argument(
        "--start", nargs=4, metavar=("API", "LIMIT", "EVENT", "TIME"), help="first run: send rows that end after TIME"
    )
    parser.add_argument(
        "--grace-hours", type=int, choices=range(1, 73), default=1, metavar="1..72", help="Stripe's grace period (1)"
    )
    parser.add_argument("--accept-too-low", action="store_true", help="bill rows whose gaps can only undercount")
    parser.add_argument("--new-cluster", action="store_true", help="use this record with another cluster from now on")
    for flag, text in {
        "--accept-gaps": "bill despite these gaps (CAUSE@FROM/TO), or bill these rows despite all their gaps",
        "--next-invoice": "put these rows on the next invoice if they are late",
        "--resend": "resend these in-doubt or duplicate rows, after confirming that Stripe lacks their units",
        "--done": "mark these rows as handled manually, and never send them",
    }.items():
        parser.add_argument(flag, nargs="+", action="extend", default=[], metavar="ID", help=text)
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace", line_buffering=True)
    try:
        return Sender(parser.parse_args()).run()
    except (Stop, OSError, ValueError, csv.Error, http.client.InvalidURL, sqlite3.Error) as error:
        print(f"{parser.prog}: {error}", file=sys.stderr)
        return 2


if __name__ == "__main__":
    sys.exit(main())
