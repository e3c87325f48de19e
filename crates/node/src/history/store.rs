//! One node's [denial spans](DenialSpan) in SQLite, bounded in age and size.
//!
//! | Table | One row per |
//! | --- | --- |
//! | `episodes` | Denial span. Ordered by API and hour, so that a write touches few pages |
//! | `hours` | Hour and cause, with the numbers of all denials and of dropped denials |
//! | `shares` | Hour and API, with the size of its spans. Unrelated to quota shares |
//! | `members` | Cluster member at the last write |
//! | `running` | Process that may have unwritten denials, so at most one |
//!
//! The table names are part of the released format.
//!
//! A flood of denials must not evict the rest of the history. A subject is *frequent* if it is
//! denied often, and otherwise *rare*. In one hour, an API's rare subjects may fill only a fraction
//! of the store, and its frequent subjects as much again. A full store evicts the rare subjects of
//! the fullest hour first, and the oldest hour only once no rare subjects remain.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use rusqlite::config::DbConfig;
use rusqlite::types::Type;
use rusqlite::{Connection, ErrorCode, OptionalExtension, Row, params};
use tollkeeper_service::observe::denial_spans::{
    CustomerFilter, DenialSpan, DenialSpanId, DenialSpanPage, DenierKind, HOUR, HourSum,
    HourTotals, NamedCause, PAUSE_MAX, PendingDenialSpan, SUMS_MAX, SpanFilter,
};

#[cfg(test)]
mod tests;

const SCHEMA: &str = "
    PRAGMA auto_vacuum = FULL;
    PRAGMA secure_delete = ON;
    PRAGMA temp_store = MEMORY;
    CREATE TABLE IF NOT EXISTS episodes (
        api TEXT, hour INT, subject INT, denier INT, cause TEXT, policy INT, first INT,
        last INT, count INT, is_frequent INT, name BLOB,
        PRIMARY KEY (api, hour, subject, denier, cause, policy, first)
    ) WITHOUT ROWID;
    CREATE TABLE IF NOT EXISTS hours (
        hour INT, api TEXT, denier INT, cause TEXT, denials INT, dropped INT,
        PRIMARY KEY (hour, api, denier, cause)
    ) WITHOUT ROWID;
    CREATE TABLE IF NOT EXISTS shares (
        hour INT, api TEXT, rare INT, frequent INT, PRIMARY KEY (hour, api)
    ) WITHOUT ROWID;
    CREATE TABLE IF NOT EXISTS store (id INT PRIMARY KEY, since INT);
    CREATE TABLE IF NOT EXISTS members (node INTEGER PRIMARY KEY);
    CREATE TABLE IF NOT EXISTS running (id INTEGER PRIMARY KEY);
";

/// An API's hourly budget for each kind of subject is the size limit divided by this.
const HOURLY_DIVISOR: u64 = 8;

/// The part of the size limit that the database file may use. The rest is for SQLite's rollback
/// journal.
const FILE_PERCENT: u64 = 65;

/// The estimated size of a span, excluding its strings.
const DENIAL_SPAN_BYTES: usize = 64;

/// The maximum number of rows to scan for one page.
const ROWS_SCANNED_MAX: usize = 100_000;
/// A soft limit: a page ends with the span that exceeds it.
const PAGE_BYTES_MAX: usize = 192 << 10;

#[derive(Debug, thiserror::Error)]
pub(super) enum StoreError {
    /// The file is corrupt or the disk is full.
    #[error(transparent)]
    Database(#[from] rusqlite::Error),
    #[error(transparent)]
    Directory(#[from] std::io::Error),
}

impl StoreError {
    /// Returns whether the database is corrupt, so that retrying cannot help.
    pub(super) fn is_corruption(&self) -> bool {
        use ErrorCode::{ConstraintViolation, DatabaseCorrupt, NotADatabase, Unknown};
        let Self::Database(error) = self else { return false };
        // An error without a code means a value of the wrong type, and `Unknown` means a wrong
        // schema.
        let code = error.sqlite_error_code();
        code.is_none_or(|code| {
            matches!(code, DatabaseCorrupt | NotADatabase | ConstraintViolation | Unknown)
        })
    }
}

#[derive(Clone, Copy)]
pub(super) struct HistoryRetention {
    pub(super) days: u32,
    pub(super) bytes: u64,
}

pub(super) struct HistoryStore {
    database: Connection,
    retention: HistoryRetention,
    /// In hours since the Unix epoch.
    last_pruned_hour: u32,
}

/// The estimated size of one API's spans in one hour.
#[derive(Default)]
struct UsedBytes {
    rare: u64,
    frequent: u64,
}

fn to_sql_count(count: u64) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

fn read_count(row: &Row<'_>, column: usize) -> rusqlite::Result<u64> {
    row.get::<_, i64>(column).map(i64::unsigned_abs)
}

fn read_denier(row: &Row<'_>, column: usize) -> rusqlite::Result<DenierKind> {
    let known = DenierKind::ALL.get(usize::from(row.get::<_, u8>(column)?)).copied();
    known.ok_or_else(|| {
        rusqlite::Error::InvalidColumnType(column, "denier".to_owned(), Type::Integer)
    })
}

fn read_id(row: &Row<'_>) -> rusqlite::Result<DenialSpanId> {
    let hour = row.get(0)?;
    let subject = row.get(1)?;
    let denier = read_denier(row, 2)?;
    Ok(DenialSpanId {
        hour,
        subject,
        denier,
        by: row.get(3)?,
        policy: row.get(4)?,
        first: row.get(5)?,
    })
}

fn read_name<'r>(row: &'r Row<'_>, column: usize) -> rusqlite::Result<&'r [u8]> {
    Ok(row.get_ref(column)?.as_blob()?)
}

impl HistoryStore {
    /// Opens the database, or creates one whose history begins at `now`, in Unix seconds.
    pub(super) fn open(
        path: &Path,
        retention: HistoryRetention,
        now: u32,
    ) -> Result<Self, StoreError> {
        let database = Connection::open(path)?;
        // Without this, SQLite replans a statement for each set of bound values, which is ten times
        // slower.
        database.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_QPSG, true)?;
        database.execute_batch(SCHEMA)?;
        database.execute("INSERT OR IGNORE INTO store VALUES (0, ?)", [now])?;

        // SQLite's `user_version` is 1 while the node records nothing. The history is then complete
        // only from the time when recording resumes.
        let was_off: bool = database.pragma_query_value(None, "user_version", |row| row.get(0))?;
        let is_off = retention.days == 0;
        if was_off != is_off {
            database.execute("UPDATE store SET since = ?", [now])?;
            database.pragma_update(None, "user_version", is_off)?;
        }
        Ok(Self { database, retention, last_pruned_hour: 0 })
    }

    /// Records that the process `id` has the store open. If another process has not recorded its
    /// stop, that process has crashed and may have lost denials.
    pub(super) fn record_start(&self, id: i64, now: u32) -> Result<(), StoreError> {
        self.replace_ids("running", &[id].into(), now)
    }

    /// Records that all denials of this process are written.
    pub(super) fn record_stop(&self) -> Result<(), StoreError> {
        Ok(self.database.execute_batch("DELETE FROM running")?)
    }

    /// Records the cluster's members. The denials of a member that has left are lost.
    pub(super) fn record_members(
        &self,
        members: &BTreeSet<i64>,
        now: u32,
    ) -> Result<(), StoreError> {
        self.replace_ids("members", members, now)
    }

    /// Replaces the rows of `table`. If that removes an id, the history is complete only after
    /// `now`.
    fn replace_ids(&self, table: &str, ids: &BTreeSet<i64>, now: u32) -> Result<(), StoreError> {
        let mut select = self.database.prepare_cached(&format!("SELECT * FROM {table}"))?;
        let stored: BTreeSet<i64> =
            select.query_map([], |row| row.get(0))?.collect::<Result<_, _>>()?;
        if stored == *ids {
            return Ok(());
        }

        let transaction = self.database.unchecked_transaction()?;
        if !stored.is_subset(ids) {
            transaction
                .execute("UPDATE store SET since = max(since, ?)", [now.saturating_add(1)])?;
        }
        transaction.execute(&format!("DELETE FROM {table}"), [])?;
        for id in ids {
            transaction.execute(&format!("INSERT INTO {table} VALUES (?)"), [id])?;
        }
        Ok(transaction.commit()?)
    }

    /// Adds spans and hourly totals in one transaction, and enforces the retention limits as of
    /// `now`, in Unix seconds.
    pub(super) fn write(
        &mut self,
        denial_spans: &[PendingDenialSpan],
        hour_totals: &BTreeMap<(u32, NamedCause), HourTotals>,
        now: u32,
    ) -> Result<(), StoreError> {
        if core::mem::replace(&mut self.last_pruned_hour, now / HOUR) != now / HOUR {
            self.prune_before((now / HOUR).saturating_sub(self.retention.days * 24))?;
        }
        if hour_totals.is_empty() {
            return Ok(());
        }

        let transaction = self.database.unchecked_transaction()?;
        let mut hour_totals = hour_totals.clone();
        let mut used_bytes = BTreeMap::new();
        for pending in denial_spans {
            let PendingDenialSpan { api, denial_span: DenialSpan { id, count, .. }, .. } = pending;
            let used = match used_bytes.entry((id.hour, &**api)) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => new.insert(self.used_bytes(id.hour, api)?),
            };
            if !self.add(pending, used)? {
                let cause =
                    NamedCause { api: api.clone(), kind: id.denier, name: id.by.as_str().into() };
                hour_totals.entry((id.hour, cause)).or_default().dropped += count;
            }
        }

        for ((hour, api), UsedBytes { rare, frequent }) in used_bytes {
            let values = params![hour, api, to_sql_count(rare), to_sql_count(frequent)];
            transaction.execute("REPLACE INTO shares VALUES (?, ?, ?, ?)", values)?;
        }
        for ((hour, NamedCause { api, kind, name }), HourTotals { denials, dropped }) in hour_totals
        {
            let mut add = transaction.prepare_cached(
                "INSERT INTO hours VALUES (?1, ?2, ?3, ?4, ?5, ?6)
                 ON CONFLICT DO UPDATE SET denials = denials + ?5, dropped = dropped + ?6",
            )?;
            add.execute(params![
                hour,
                &*api,
                kind as u8,
                &*name,
                to_sql_count(denials),
                to_sql_count(dropped)
            ])?;
        }
        transaction.commit()?;

        let file_bytes_max = self.retention.bytes / 100 * FILE_PERCENT;
        while self.bytes()? > file_bytes_max {
            if !self.evict_spans()? {
                break;
            }
        }
        Ok(())
    }

    fn used_bytes(&self, hour: u32, api: &str) -> rusqlite::Result<UsedBytes> {
        let select = "SELECT rare, frequent FROM shares WHERE hour = ? AND api = ?";
        let found = self.database.query_row(select, params![hour, api], |row| {
            Ok(UsedBytes { rare: read_count(row, 0)?, frequent: read_count(row, 1)? })
        });
        Ok(found.optional()?.unwrap_or_default())
    }

    /// Extends the preceding span or inserts a new one. Returns `false` if the span was dropped
    /// because the hour's budget is spent.
    fn add(&self, pending: &PendingDenialSpan, used: &mut UsedBytes) -> rusqlite::Result<bool> {
        let PendingDenialSpan {
            api,
            denial_span: DenialSpan { id, last, count, name },
            is_frequent,
        } = pending;
        let used = if *is_frequent { &mut used.frequent } else { &mut used.rare };
        let has_capacity = *used < self.retention.bytes / HOURLY_DIVISOR;
        // Even without capacity, a span could extend a stored one. But during a flood, a lookup for
        // every rare subject would be too slow.
        let is_worth_a_lookup = has_capacity || *is_frequent;
        if !is_worth_a_lookup {
            return Ok(false);
        }

        let denier = id.denier as u8;
        let count = to_sql_count(*count);
        let values = params![
            &**api,
            id.hour,
            id.subject,
            denier,
            id.by,
            id.policy,
            id.first,
            last,
            count,
            is_frequent,
            name
        ];

        let mut extend = self.database.prepare_cached(
            "UPDATE episodes SET last = max(last, ?8), count = count + ?9, is_frequent = is_frequent OR ?10
             WHERE (api, hour, subject, denier, cause, policy) = (?1, ?2, ?3, ?4, ?5, ?6)
             AND first = (
                 SELECT max(first) FROM episodes
                 WHERE (api, hour, subject, denier, cause, policy) = (?1, ?2, ?3, ?4, ?5, ?6) AND first <= ?7
             ) AND last + ?11 >= ?7",
        )?;
        // The update takes the same parameters as the insert, with `PAUSE_MAX` in place of the
        // name.
        let continued: Vec<_> = values[..10].iter().copied().chain([&PAUSE_MAX as _]).collect();
        if extend.execute(&*continued)? > 0 {
            return Ok(true);
        }

        if has_capacity {
            let insert = "INSERT INTO episodes VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)";
            self.database.prepare_cached(insert)?.execute(values)?;
            *used += (DENIAL_SPAN_BYTES + api.len() + id.by.len() + name.len()) as u64;
        }
        Ok(has_capacity)
    }

    fn bytes(&self) -> rusqlite::Result<u64> {
        let select = "SELECT page_count * page_size FROM pragma_page_count, pragma_page_size";
        self.database.query_row(select, [], |row| read_count(row, 0))
    }

    /// Evicts the rare spans of the API and hour that has the most, or else the whole oldest hour.
    /// Returns `false` if nothing is left to evict.
    fn evict_spans(&self) -> rusqlite::Result<bool> {
        let select = "SELECT hour, api FROM shares WHERE rare > 0 ORDER BY rare DESC, hour LIMIT 1";
        let fullest = self
            .database
            .query_row(select, [], |row| Ok((row.get::<_, u32>(0)?, row.get::<_, String>(1)?)));
        let Some((hour, api)) = fullest.optional()? else {
            let oldest: Option<u32> =
                self.database.query_row("SELECT min(hour) FROM hours", [], |row| row.get(0))?;
            oldest.map(|oldest| self.prune_before(oldest.saturating_add(1))).transpose()?;
            return Ok(oldest.is_some());
        };

        let transaction = self.database.unchecked_transaction()?;
        for statement in [
            "UPDATE hours SET dropped = dropped + (
                 SELECT coalesce(sum(count), 0) FROM episodes WHERE NOT is_frequent
                 AND (api, hour, denier, cause) = (hours.api, hours.hour, hours.denier, hours.cause)
             ) WHERE hour = ?1 AND api = ?2",
            "DELETE FROM episodes WHERE hour = ?1 AND api = ?2 AND NOT is_frequent",
            "UPDATE shares SET rare = 0 WHERE hour = ?1 AND api = ?2",
        ] {
            transaction.execute(statement, params![hour, api])?;
        }
        transaction.commit().map(|()| true)
    }

    /// Deletes everything older than `hour`. Spans are deleted an hour at a time, to keep the
    /// journal small.
    fn prune_before(&self, hour: u32) -> rusqlite::Result<()> {
        let mut select = self.database.prepare("SELECT hour, api FROM shares WHERE hour < ?")?;
        let old = select
            .query_map([hour], |row| Ok((row.get::<_, u32>(0)?, row.get::<_, String>(1)?)))?;
        for (hour, api) in old.collect::<Result<Vec<_>, _>>()? {
            self.database
                .execute("DELETE FROM episodes WHERE hour = ? AND api = ?", params![hour, api])?;
        }

        self.database.execute("DELETE FROM shares WHERE hour < ?", [hour])?;
        self.database.execute("DELETE FROM hours WHERE hour < ?", [hour])?;
        self.database
            .execute("UPDATE store SET since = ?1 WHERE since < ?1", [hour.saturating_mul(HOUR)])
            .map(drop)
    }

    /// Returns one page of the spans that match the filter, in id order.
    pub(super) fn denial_spans(
        &self,
        span_filter: &SpanFilter,
    ) -> Result<DenialSpanPage, StoreError> {
        let SpanFilter {
            api,
            whom: filter,
            is_shadow: only_shadow,
            from,
            to,
            start,
            most: max_spans,
        } = span_filter;
        // The last span of an hour can extend a few seconds into the next hour.
        let first_hour = from.saturating_sub(PAUSE_MAX) / HOUR;
        let last_hour = to.saturating_sub(1) / HOUR;
        let first = DenialSpanId { hour: first_hour, subject: i64::MIN, ..DenialSpanId::default() };
        let start = start.max(&first);

        let mut select = self.database.prepare_cached(
            "SELECT hour, subject, denier, cause, policy, first, last, count, name FROM episodes
             WHERE api = ? AND (hour, subject, denier, cause, policy, first) >= (?, ?, ?, ?, ?, ?)
             ORDER BY hour, subject, denier, cause, policy, first",
        )?;
        let values = params![
            api,
            start.hour,
            start.subject,
            start.denier as u8,
            start.by,
            start.policy,
            start.first
        ];
        let mut rows = select.query(values)?;

        let mut page = DenialSpanPage::default();
        let mut bytes = 0;
        let mut read = 0;
        while let Some(row) = rows.next()? {
            if row.get::<_, u32>(0)? > last_hour {
                break;
            }
            let is_page_full = read == ROWS_SCANNED_MAX
                || bytes > PAGE_BYTES_MAX
                || page.denial_spans.len() >= *max_spans as usize;
            if is_page_full {
                page.next = Some(read_id(row)?);
                break;
            }
            read += 1;

            let subject = row.get::<_, i64>(1)? as u64;
            let name = read_name(row, 8)?;
            if filter.as_ref().is_some_and(|filter| !filter.matches(subject, name)) {
                continue;
            }
            let id = read_id(row)?;
            let last = row.get(6)?;
            let is_in_range = last >= *from && id.first < *to;
            if is_in_range && (id.denier == DenierKind::Shadow || !only_shadow) {
                bytes += DENIAL_SPAN_BYTES + id.by.len() + name.len();
                page.denial_spans.push(DenialSpan {
                    id,
                    last,
                    count: read_count(row, 7)?,
                    name: name.to_vec(),
                });
            }
        }

        let sums = "SELECT coalesce(sum(dropped), 0), (SELECT since FROM store) FROM hours
                    WHERE hour BETWEEN ? AND ? AND api = ? AND (denier = 1 OR NOT ?)";
        (page.dropped, page.since) = self.database.query_row(
            sums,
            params![from / HOUR, last_hour, api, only_shadow],
            |row| Ok((read_count(row, 0)?, row.get(1)?)),
        )?;
        Ok(page)
    }

    /// Returns the largest denial totals since the hour `from`, grouped into periods of `step`
    /// hours.
    pub(super) fn sums(&self, from: u32, step: u32) -> Result<Vec<HourSum>, StoreError> {
        let mut select = self.database.prepare_cached(
            "SELECT hour - (hour - ?1) % ?2 AS span, api, denier, cause, sum(denials) AS total FROM hours
             WHERE hour >= ?1 GROUP BY span, api, denier, cause ORDER BY total DESC LIMIT ?3",
        )?;
        let sums = select.query_map([from, step.max(1), SUMS_MAX], |row| {
            let hour = row.get(0)?;
            let api = row.get(1)?;
            let denier = read_denier(row, 2)?;
            Ok(HourSum { hour, api, denier, by: row.get(3)?, denials: read_count(row, 4)? })
        })?;
        Ok(sums.collect::<Result<_, _>>()?)
    }

    /// Deletes a customer's spans and overwrites their bytes on disk. Returns the number of spans
    /// deleted.
    pub(super) fn erase(&self, api: &str, filter: &CustomerFilter) -> Result<u64, StoreError> {
        let mut select =
            self.database.prepare("SELECT hour, subject, name FROM episodes WHERE api = ?")?;
        let mut rows = select.query([api])?;
        let mut matching = Vec::new();
        while let Some(row) = rows.next()? {
            let subject: i64 = row.get(1)?;
            if filter.matches(subject as u64, read_name(row, 2)?) {
                matching.push((row.get::<_, u32>(0)?, subject));
            }
        }
        drop(rows);

        let transaction = self.database.unchecked_transaction()?;
        let mut erased = 0;
        for (hour, subject) in matching {
            let delete = "DELETE FROM episodes WHERE api = ? AND hour = ? AND subject = ?";
            erased += transaction.execute(delete, params![api, hour, subject])? as u64;
        }
        transaction.commit()?;
        Ok(erased)
    }
}
